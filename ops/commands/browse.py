"""`raftstorage browse`: serves a read-only web view of a database."""

from __future__ import annotations

from contextlib import AbstractContextManager, closing
from functools import partial
from typing import Annotated, Any

import typer
from raftstorage.node.diagnostics.databases import summarize_databases
from raftstorage.node.diagnostics.status import describe_no_reply, list_replies
from raftstorage.ops.addresses import DEFAULT_ADDRESSES, split_location
from raftstorage.ops.admin.polling import query_enough_nodes
from raftstorage.ops.arguments.backup_key import with_key_file
from raftstorage.ops.arguments.database import apply_uri, database_uri_option
from raftstorage.ops.arguments.options import ClusterTimeout
from raftstorage.ops.output.errors import require_extras
from raftstorage.ops.output.terminal import cli_command, echo
from raftstorage.proto.addresses import join_database


@cli_command
@with_key_file
def browse(
    addresses: Annotated[str, database_uri_option()] = DEFAULT_ADDRESSES,
    port: Annotated[
        int, typer.Option(min=0, max=65535, help="Port to listen on at 127.0.0.1. 0 picks a free port.")
    ] = 0,
    opens: Annotated[bool, typer.Option("--open/--no-open", help="Open the page in a web browser.")] = True,
    wait_timeout: ClusterTimeout = 10.0,
) -> None:
    """Browse a database's objects, history and transactions in a web browser. Runs until Ctrl-C.

    The view is read-only and imports no application classes. Access requires the link that the command prints. To
    browse from another machine, use --port 8000 and forward it with ssh -L 8000:127.0.0.1:8000.
    """
    require_extras("raftstorage browse", "browse")
    from raftstorage.ops.browser.app import create_app, serve
    from raftstorage.ops.browser.databases import DatabaseSwitch
    from raftstorage.ops.browser.source import Source, open_read_only

    try:
        node_list, first = split_location(apply_uri(addresses))
    except ValueError:  # a directory or a backup has one database
        with open_read_only(addresses, wait_timeout) as storage:
            serve(create_app(Source(storage)), port, echo, opens=opens)
        return
    nodes = ",".join(node_list)

    def open_database(name: str) -> AbstractContextManager[Any]:
        """Open the first database with all the options of its URI."""
        return open_read_only(addresses if name == first else join_database(nodes, name), wait_timeout)

    with closing(DatabaseSwitch(first, partial(_list_ids, nodes, wait_timeout), open_database)) as pages:
        serve(pages, port, echo, opens=opens)


def _list_ids(nodes: str, timeout: float) -> dict[str, str]:
    """Return the ids of a cluster's databases by name. The result is empty if no node responds."""
    statuses = query_enough_nodes(nodes, timeout, list_replies)
    if not list_replies(statuses):
        echo(f"warning: cannot list the other databases: {describe_no_reply(statuses)}", err=True)
    return {each.status.name: each.status.id for each in summarize_databases(statuses)}
