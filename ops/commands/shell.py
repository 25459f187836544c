"""`raftstorage shell`: a Python prompt with an open database."""

from __future__ import annotations

import code
import contextlib
import re
import sys
import traceback
from pathlib import Path
from typing import Annotated, Any

import transaction
import typer
from raftstorage.client.cluster.calls.filling import read_fill_state
from raftstorage.ops.addresses import DEFAULT_ADDRESSES
from raftstorage.ops.arguments.backup_key import with_key_file
from raftstorage.ops.arguments.options import ApplicationDatabaseOption, timeout_option
from raftstorage.ops.connect.storages import open_objects
from raftstorage.ops.output.terminal import cli_command, echo
from raftstorage.proto.util.paths import expand_path
from raftstorage.proto.util.presence import exists

EMBEDDED_LOCATION = re.compile(r"embedded:(.+)|raftstorage\+embedded://([^?]+).*")
#: The defaults of --timeout. With a URI, the shell waits as long as an application does.
TIMEOUT_SECONDS, URI_TIMEOUT_SECONDS = 10.0, 30.0
BANNER = """\
{db!r}
Variables: root, connection, db, transaction. Call transaction.commit() to save your changes, and
transaction.begin() to see what other clients have committed.
{root!r}"""


@cli_command
@with_key_file
def shell(
    addresses: ApplicationDatabaseOption = DEFAULT_ADDRESSES,
    command: Annotated[str, typer.Option("--command", "-c", help="Run this Python code and exit.")] = "",
    read_only: Annotated[bool, typer.Option("--read-only", help="Open the database read-only.")] = False,
    wait_timeout: Annotated[
        float | None,
        timeout_option(
            "How long to wait for the cluster, unless its URI sets wait_timeout. "
            f"Default: {TIMEOUT_SECONDS:g}s, or {URI_TIMEOUT_SECONDS:g}s for a URI."
        ),
    ] = None,
) -> None:
    """Open a Python shell on a database, with the variables root, connection, db and transaction.

    Uses IPython if it is installed. The working directory is added to the import path. If standard input is not a
    terminal, it is run as a script. Exits with status 1 if the script raises an exception.
    """
    from raftstorage.client.zodb.wrappers.barriers import without_barrier

    new_directory = None if read_only else _find_new_directory(addresses)
    if new_directory and not command and sys.stdin.isatty():
        typer.confirm(f"There is no database in {new_directory}. Create one?", abort=True)
    sys.path.insert(0, "")
    if wait_timeout is None:
        wait_timeout = URI_TIMEOUT_SECONDS if "://" in addresses else TIMEOUT_SECONDS
    with open_objects(addresses, wait_timeout, read_only=read_only) as db:
        if new_directory:
            echo(f"created an empty database in {new_directory.absolute()}", err=True)
        if (
            not read_only
            and (cluster := getattr(db.storage, "cluster", None))
            and read_fill_state(cluster).is_filling
        ):
            echo(
                "warning: an import or restore into this database has not finished. Objects may be missing, and "
                "the copy cannot continue after a commit",
                err=True,
            )
        with without_barrier():  # the shell also reads without a majority
            connection = db.connect()
        with connection:
            names = {"root": connection.root, "connection": connection, "db": db, "transaction": transaction}
            try:
                if command:
                    _run_script(command, "<command>", names)
                elif not sys.stdin.isatty():
                    _run_script(sys.stdin.read(), "<stdin>", names)
                else:
                    _run_interactive(names)
                if connection.has_changes:
                    echo("uncommitted changes were discarded: call transaction.commit() to save changes", err=True)
            finally:
                transaction.abort()


def _find_new_directory(database: str) -> Path | None:
    """Return the directory of an embedded database that does not exist yet. Its name may be mistyped."""
    embedded = EMBEDDED_LOCATION.fullmatch(database.strip())
    if embedded is None:
        return None
    directory = expand_path(embedded[1] or embedded[2])
    return None if exists(directory / "node.json") else directory


def _run_script(source: str, name: str, names: dict[str, Any]) -> None:
    """Run `source` as a script, with `__name__` set to "__main__"."""
    try:
        exec(compile(source, name, "exec"), names | {"__name__": "__main__"})  # noqa: S102
    except Exception as error:
        # Omit this function's frame from the traceback.
        error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
        echo("".join(traceback.format_exception(error)).rstrip(), err=True)
        raise typer.Exit(1) from None


def _run_interactive(names: dict[str, Any]) -> None:
    banner = BANNER.format(**names)
    try:
        from IPython import start_ipython
    except ImportError:
        with contextlib.suppress(ImportError):  # Windows has no readline
            import readline
            import rlcompleter

            readline.set_completer(rlcompleter.Completer(names).complete)
            readline.parse_and_bind("tab: complete")
        with contextlib.suppress(SystemExit):  # raised by exit() at the prompt
            code.interact(banner, local=names, exitmsg="")
    else:
        echo(banner)
        start_ipython(argv=["--no-banner"], user_ns=names)
