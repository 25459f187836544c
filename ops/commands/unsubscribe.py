"""`raftstorage unsubscribe`: unregisters a backup or a secondary site."""

from __future__ import annotations

from typing import Annotated

import typer
from raftstorage.client import ClusterError
from raftstorage.client.cluster.calls import admin
from raftstorage.ops.addresses import DEFAULT_ADDRESSES
from raftstorage.ops.arguments.options import ChangedDatabaseOption, JsonOption, LeaderTimeout
from raftstorage.ops.connect.clusters import open_cluster
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.output.terminal import cli_command, echo, print_result


@cli_command
def unsubscribe(
    copy: Annotated[
        str,
        typer.Argument(
            metavar="SUBSCRIBER", help="The subscriber's name, as shown by `raftstorage status`, or its location."
        ),
    ],
    addresses: ChangedDatabaseOption = DEFAULT_ADDRESSES,
    timeout: LeaderTimeout = 30.0,
    as_json: JsonOption = False,
) -> None:
    """Unregister a backup or secondary site that is no longer maintained, so that packs stop waiting for it.

    The location of a backup of all databases is unregistered from all of them.
    """
    from raftstorage.ops.backups.subscribers import list_subscribers, select_subscribers  # imports ZODB

    try:
        subscribers = list_subscribers(addresses, timeout)
        selected, related = select_subscribers(subscribers, copy, addresses)
        for each in selected:
            with open_cluster(each.database, "unsubscribe", timeout) as cluster:
                admin.unsubscribe(cluster, each.name)
    except ClusterError as error:
        raise CommandError(str(error)) from None
    names = [each.name for each in selected]
    text = "\n".join(f"packs no longer wait for {name}" for name in names)
    print_result(text, {"unsubscribed": names[0], "subscribers": names}, as_json)
    for each in related:
        echo(f"warning: packs of {each.database} still wait for {each.name}", err=True)
