"""`raftstorage migrate`: applies an application's schema migrations and shows their progress."""

from __future__ import annotations

import sys
import traceback
from typing import TYPE_CHECKING, Annotated, Any

import typer
from raftstorage.client.cluster.calls.filling import require_not_filling
from raftstorage.ops.addresses import DEFAULT_ADDRESSES
from raftstorage.ops.arguments.backup_key import with_key_file
from raftstorage.ops.arguments.options import ApplicationDatabaseOption, ClusterTimeout, JsonOption
from raftstorage.ops.connect.storages import open_objects
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.output.progress import TerminalProgress
from raftstorage.ops.output.terminal import cli_command, echo, print_json
from raftstorage.proto.util.text import format_count
from rich.progress import TaskProgressColumn, TextColumn

if TYPE_CHECKING:
    from raftstorage.client import Steps, StepState


@cli_command
@with_key_file
def migrate(
    addresses: ApplicationDatabaseOption = DEFAULT_ADDRESSES,
    module: Annotated[
        str, typer.Option("--steps", help="The module or package that defines the migration steps.")
    ] = "migrations",
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Run the pending steps without committing any changes.")
    ] = False,
    to: Annotated[int | None, typer.Option(help="The number of the last step to run. Default: all.")] = None,
    fake: Annotated[
        bool, typer.Option("--fake", help="Mark the pending steps as applied without running them.")
    ] = False,
    status: Annotated[
        bool,
        typer.Option("--status", help="List the steps and their state. Exits with status 1 if any are pending."),
    ] = False,
    as_json: JsonOption = False,
    wait_timeout: ClusterTimeout = 60.0,
) -> None:
    """Apply pending schema migrations.

    Applications can keep using the database. An interrupted migration resumes when the command is run again. The
    working directory is added to the import path. Exits with status 1 if a step fails.
    """
    from raftstorage.client import StepFailed, step_states
    from raftstorage.client import migrate as run

    if addresses.startswith("backup:") and not status:
        raise ValueError(
            "cannot migrate a backup, because it is read-only: restore it, and migrate the restored database"
        )
    sys.path.insert(0, "")
    steps = _import_steps(module)
    if dry_run and not status and _is_empty(addresses, wait_timeout):
        addresses = "memory:"  # an equally empty database, in which creating the root changes nothing
    with open_objects(addresses, wait_timeout, read_only=status) as db:
        if status:
            states = step_states(db, steps)
            _print_states(states, as_json)
            raise typer.Exit(any(state.done is None for state in states))
        if not dry_run and (cluster := getattr(db.storage, "cluster", None)):
            require_not_filling(cluster, "migrate")
        try:
            with _MigrationProgress(quiet=as_json, dry_run=dry_run) as bar:
                states = run(db, steps, to=to, dry_run=dry_run, fake=fake, progress=bar.on_progress)
        except KeyboardInterrupt:
            echo("interrupted" if dry_run else "interrupted: run the command again to resume", err=True)
            raise
        except StepFailed as failed:
            if failed.__cause__ is not None:
                _print_traceback(failed.__cause__)
            after = "" if dry_run else ". Earlier work is committed: fix the step, and run the command again"
            raise CommandError(f"{failed}{after}") from None
    if as_json:
        _print_states(states, as_json)
    elif not states:
        up_to = "" if to is None else f" up to {to}"
        echo(f"nothing to do: all steps{up_to} have been applied")
    elif dry_run:
        echo("nothing was changed")


def _is_empty(addresses: str, wait_timeout: float) -> bool:
    """Return whether the database has no root yet. Raises EmbeddedError if a directory has no database."""
    from raftstorage.client.zodb import POSException

    if addresses == "memory:":
        return True
    try:
        with open_objects(addresses, wait_timeout, read_only=True):
            return False
    except POSException.ReadOnlyError:
        return True


def _import_steps(module: str) -> Steps:
    from raftstorage.client.migrations.steps import load_steps

    try:
        return load_steps(module)
    except ValueError:  # its message already explains the problem
        raise
    except Exception as error:
        _print_traceback(error)
        raise CommandError(f"{module} cannot be imported: {type(error).__name__}: {error}", 2) from None


def _print_traceback(error: BaseException) -> None:
    """Print the traceback of `error`, starting at the first frame of application code."""
    frame = error.__traceback__
    while frame is not None and frame.tb_frame.f_globals.get("__name__", "").startswith(
        ("raftstorage.", "importlib")
    ):
        frame = frame.tb_next
    echo("".join(traceback.format_exception(type(error), error, frame, chain=False)).rstrip(), err=True)


def _print_states(states: list[StepState], as_json: bool) -> None:
    if as_json:
        print_json(
            {"steps": [state._asdict() | {"done": state.done and state.done.isoformat()} for state in states]}
        )
        return
    width = max((len(state.name) for state in states), default=0)
    for state in states:
        if state.done is not None:
            how = f"done {state.done:%Y-%m-%d %H:%M} UTC{_format_object_count(state)}"
        elif state.of:
            how = f"started, {state.read / state.of:.0%}{_format_object_count(state)}"
        else:
            how = "pending"
        echo(f"{state.number:>4}  {state.name:{width}}  {how}")


def _format_object_count(state: StepState) -> str:
    return f", {format_count(state.objects, 'object')}" if state.of else ""


class _MigrationProgress(TerminalProgress):
    """A progress bar for the running step. Prints a line when a step completes."""

    def __init__(self, *, quiet: bool, dry_run: bool) -> None:
        super().__init__(TaskProgressColumn(), TextColumn("{task.fields[count]}", markup=False))
        self._quiet = quiet
        self._done = "would be done" if dry_run else "done"
        self._task: Any = None

    def on_progress(self, state: StepState) -> None:
        title = f"step {state.number}, {state.name}"
        if state.done is None:
            if self._task is None:
                self._task = self.add_task(title, total=None, count="")
            who = " (running in another process)" if state.waits else ""
            count = format_count(state.objects, "object")
            self.update(
                self._task, description=title + who, completed=state.read, total=state.of or None, count=count
            )
            return
        if self._task is not None:
            self.remove_task(self._task)
            self._task = None
        if not self._quiet:
            echo(f"{title}: {self._done}{_format_object_count(state)}")
