"""`raftstorage follow`."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer
from raftstorage.ops.both_sites import Clusters, named
from raftstorage.ops.connecting import check_addresses
from raftstorage.ops.console import echo, guard
from raftstorage.ops.parameters import ClusterWait
from raftstorage.ops.status import DEFAULT_ADDRESSES

#: A program beside a node waits for both clusters as long as the node runs.
YEAR = 365 * 86_400.0


@guard
def follow(
    site: Annotated[
        str,
        typer.Argument(
            metavar="SITE", help="Nodes of the cluster that is written to, host:port,..., or backup:PLACE."
        ),
    ],
    to: Annotated[
        str, typer.Option(help="Nodes of the cluster that follows it: an empty one, or one that has followed it.")
    ] = DEFAULT_ADDRESSES,
    site_tls: Annotated[
        Path | None, typer.Option(help="A reader's TLS directory for SITE. Default: as for the other one.")
    ] = None,
    beside: Annotated[
        str, typer.Option(help="A node's HOST:PORT: leave the work to others while another node leads.")
    ] = "",
    wait_timeout: ClusterWait = 30.0,
) -> None:
    """Have a cluster follow another one: it gets each transaction and each pack, and is open for reading.

    `serve --follow` runs it beside a node. It goes on until it is ended, and waits for clusters that do not
    answer. Run again, or elsewhere, it goes on where the cluster is. Several at once do no harm.
    """
    from raftstorage.client.sites.follower import Follower

    site = named(site)
    check_addresses(to)
    parent = os.getppid()
    with Clusters("raftstorage follow", wait_timeout, YEAR if beside else wait_timeout) as clusters:
        here = clusters.opened(to)
        follower = Follower(clusters.source(site, site_tls), here, site, beside)
        if not beside:
            follower.begin()
            echo(f"follows {site}")
        follower.follow(lambda: not beside or os.getppid() == parent)
