"""`raftstorage mirror`: keeps a database's objects in SQLite or PostgreSQL, for queries."""

from __future__ import annotations

import sys
from typing import Annotated

import typer
from raftstorage.ops.addresses import DEFAULT_ADDRESSES
from raftstorage.ops.arguments.backup_key import with_key_file
from raftstorage.ops.arguments.database import apply_uri, database_uri_option
from raftstorage.ops.arguments.options import ClusterTimeout, JsonOption
from raftstorage.ops.output.errors import CommandError, require_extras
from raftstorage.ops.output.terminal import cli_command, echo, print_result
from raftstorage.proto.tids import Z64, format_tid_time
from raftstorage.proto.util.text import format_count


@cli_command
@with_key_file
def mirror(
    target: Annotated[
        str, typer.Argument(metavar="TARGET", help="A file for SQLite, or postgresql://USER@HOST/DATABASE.")
    ],
    addresses: Annotated[str, database_uri_option()] = DEFAULT_ADDRESSES,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Keep running, and copy new transactions every second.")
    ] = False,
    as_json: JsonOption = False,
    wait_timeout: ClusterTimeout = 10.0,
) -> None:
    """Copy a database's current objects to SQLite or PostgreSQL as JSON. A later run copies only the changes.

    The mirror holds everything but the blobs' contents, including password hashes and signing keys. Query its
    views `reachable`, `objects`, `refs`, `transactions` and `mirror`.
    """
    if sys.platform == "win32":
        raise CommandError("raftstorage mirror needs Linux or macOS", 2)
    require_extras("raftstorage mirror", "mirror")
    from raftstorage.ops.mirror.job import MirrorJob

    job = MirrorJob(apply_uri(addresses), target, wait_timeout, lambda message: echo(message, err=True))
    reported_errors = 0
    for number, result in enumerate(job.run(follows=follow)):
        if number == 0:
            state = "empty" if result.tid == Z64 else f"at {result.tid.hex()} ({format_tid_time(result.tid)})"
            text = f"copied {format_count(result.transactions, 'transaction')}; the mirror is {state}"
            print_result(text, result._asdict() | {"tid": result.tid.hex()}, as_json)
        if result.errors > reported_errors:
            objects = format_count(result.errors, "object")
            query = "SELECT oid, class, error FROM objects WHERE error IS NOT NULL"
            echo(f"warning: {objects} could not be read completely. To see why, run: {query}", err=True)
        reported_errors = result.errors
