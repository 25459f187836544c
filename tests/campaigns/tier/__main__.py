"""Command line: `python -m tests.campaigns.tier CHECK`. Exits with status 0 if the check passes."""

from __future__ import annotations

import typer

from tests.campaigns.tier.capacity import capacity
from tests.campaigns.tier.images import zope
from tests.campaigns.tier.kills import kills
from tests.campaigns.tier.latency import latency

if __name__ == "__main__":
    app = typer.Typer(no_args_is_help=True, pretty_exceptions_enable=False)
    for check in (capacity, latency, kills, zope):
        app.command()(check)
    app()
