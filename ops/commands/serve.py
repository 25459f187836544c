"""`raftstorage serve` and `raftstorage recover`: both replace the current process with the node program."""

from __future__ import annotations

import copy
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, NoReturn

import typer
from raftstorage.ops.arguments.options import JsonOption
from raftstorage.ops.connect.storages import normalize_site
from raftstorage.ops.output.errors import CommandError, require_node
from raftstorage.ops.output.terminal import cli_command
from raftstorage.proto.addresses import split_database
from raftstorage.proto.settings.node_command import NodeCommand, node_command
from raftstorage.proto.settings.node_flags import Group
from raftstorage.proto.settings.node_settings import VARIABLE_PREFIX, apply_settings, find_value
from raftstorage.proto.sites import is_backup
from raftstorage.proto.util.child_commands import build_python_command, build_python_environment
from typer.core import TyperCommand

DEFAULT_LISTEN_ADDRESS = "127.0.0.1:7441"

serve_app = typer.Typer()


class _ServeCommand(NodeCommand):
    """Lists the node's options, but leaves their parsing to the node."""

    hidden_groups = (Group.TUNING, Group.PROGRAMS, Group.TESTS)

    def __init__(self, *args: Any, **settings: Any) -> None:
        super().__init__(*args, **settings)
        self._own_params = self.params
        self.params = [*node_command().params, *self.params]

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        own = copy.copy(self)
        own.params = self._own_params
        return TyperCommand.parse_args(own, ctx, args)


@serve_app.command(cls=_ServeCommand, context_settings={"allow_extra_args": True, "ignore_unknown_options": True})
@cli_command
def serve(context: typer.Context) -> None:
    """Run one node in the foreground. Creates a single-node database if the directory is empty.

    The directory may also be one that an application has opened as embedded:DIR. With --join HOST:PORT,... the
    node joins a running cluster. With --standby it waits until `member add` admits it. Without --listen or
    --member, it listens on 127.0.0.1:7441. `python -m raftstorage.node --help` also lists the exit statuses, and
    the options for tuning and for programs.
    """
    require_node("raftstorage serve")
    args = apply_settings(context.args, os.environ)
    if site := find_value("--follow", args):
        site = normalize_site(site)
        if "--follow-all" in args and not is_backup(site) and (name := split_database(site)[1]):
            raise CommandError(f"--follow-all cannot be combined with the database name {name!r}: remove one", 2)
    elif "--follow-all" in args:
        raise CommandError("--follow-all needs a source to replicate from: add --follow", 2)
    exec_node(args)


@cli_command
def recover(
    directory: Annotated[
        Path, typer.Option("--dir", help="The data directory of a stopped node, or a copy of it.")
    ],
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show what the directory contains, and change nothing.")
    ] = False,
    as_json: JsonOption = False,
    accept_log_loss: Annotated[
        bool, typer.Option("--accept-log-loss", help="Recover even if the log has lost its latest commits.")
    ] = False,
) -> None:
    """Force a new cluster from one node's data, after losing the majority or from a copied data directory.

    Shows what the directory contains and what may be missing, and asks for confirmation before changing anything.
    Other nodes can then join with empty directories. Exit status: 0 done, 1 declined, 2 cannot prompt for
    confirmation, 3 corrupt data, 5 not a data directory, or in use.
    """
    require_node("raftstorage recover")
    flags = {"--yes": yes, "--dry-run": dry_run, "--json": as_json, "--accept-log-loss": accept_log_loss}
    _exec_node_program(["recover", "--dir", str(directory), *(flag for flag, is_set in flags.items() if is_set)])


def exec_node(args: Sequence[str]) -> NoReturn:
    """Exec `python -m raftstorage.node`, so that the node gets this process's pid, signals and exit status.

    An empty directory becomes a single-node cluster, unless `args` name another way to form a cluster.
    """
    given = {word.partition("=")[0] for word in args}
    defaults = ["--ready", "text"]
    if not given & {"--listen", "--member"}:
        defaults += ["--listen", DEFAULT_LISTEN_ADDRESS]
    if not given & {"--join", "--standby", "--member"}:
        defaults.append("--alone")
    _exec_node_program([*defaults, *args])


def _exec_node_program(args: Sequence[str]) -> NoReturn:
    # `args` already include the options from these variables.
    inherited = build_python_environment()
    environment = {name: value for name, value in inherited.items() if not name.startswith(VARIABLE_PREFIX)}
    sys.stdout.flush()
    os.execve(sys.executable, build_python_command("-m", "raftstorage.node", *args), environment)  # noqa: S606
