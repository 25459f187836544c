"""The cells that make no sense, or that would only repeat another cell."""

from __future__ import annotations

from typing import NamedTuple


class Skip(NamedTuple):
    operations: str
    conditions: str
    reason: str


SKIPPED = (
    Skip("verify", "kill freeze cut", "verify reports a node that it cannot read"),
    Skip("import restore export follow pack verify backup replacement", "threads", "no application performs it"),
    Skip("concurrent-commits", "threads", "each of its threads has its own storage"),
    Skip("pack verify", "slow-link slow-handover", "the command transfers no data"),
    Skip("pack verify replacement joint-commits", "cleaned-tmpdir", "the operation has no temporary files"),
    Skip("concurrent-commits", "slow-link slow-handover", "the budget's worth of data would take minutes"),
    Skip("small-commits joint-commits", "slow-handover", "no commit outlasts its timeout"),
    Skip("many-objects undo", "slow-handover mixed-releases", "it is sent like large-commit"),
    Skip("restore", "slow-handover mixed-releases cut", "it is sent like import"),
    Skip("backup replacement", "slow-handover", "no client's timeout applies"),
    Skip("export follow", "slow-handover", "a handover does not interrupt reads, as download shows"),
    Skip("joint-commits", "slow-volumes", "it is written like small-commits"),
    Skip("concurrent-commits", "cleaned-tmpdir", "it is spooled like large-commit"),
    Skip("follow", "slow-volumes live-site", "it reads like export"),
)


def find_skip_reason(operation: str, condition: str) -> str:
    """Return why the grid omits a cell, or ""."""
    for each in SKIPPED:
        if operation in each.operations.split() and condition in each.conditions.split():
            return each.reason
    return ""
