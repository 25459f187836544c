"""`raftstorage revert`: restores one folder, or any other object, to an earlier state."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any

import typer
from raftstorage.client.cluster.calls import gc_marker
from raftstorage.client.cluster.calls.filling import require_not_filling
from raftstorage.client.cluster.calls.times import resolve_time
from raftstorage.ops.addresses import DEFAULT_ADDRESSES
from raftstorage.ops.arguments.backup_key import with_key_file
from raftstorage.ops.arguments.options import (
    ChangedDatabaseOption,
    ClusterTimeout,
    JsonOption,
    WithoutOption,
    time_option,
)
from raftstorage.ops.connect.clusters import open_cluster
from raftstorage.ops.connect.storages import check_addresses, open_objects
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.output.progress import track_items
from raftstorage.ops.output.terminal import cli_command, echo, print_json
from raftstorage.proto.periods import refuse_doubt
from raftstorage.proto.tids import (
    MAX_CLOCK_SKEW_SECONDS,
    TIME_FORMAT_HELP,
    Z64,
    format_tid_time,
    is_tid,
    parse_point_in_time,
    seconds_to_tid,
)
from raftstorage.proto.util.text import format_count

if TYPE_CHECKING:
    from raftstorage.client import Connection, Database
    from raftstorage.client.objects.history.revert_plan import RevertPlan
    from raftstorage.ops.inspection.revert_target import RevertTarget


class Shared(StrEnum):
    """Values of `--shared`."""

    INCLUDE = "include"
    SKIP = "skip"


@cli_command
@with_key_file
def revert(
    path: Annotated[
        str,
        typer.Argument(
            help="Dotted path from the root, such as reports.2026, or an object id with the prefix 0x."
        ),
    ],
    at: Annotated[str, time_option(f"Point in time to revert to: {TIME_FORMAT_HELP}.")],
    backup: Annotated[
        str, typer.Option(help="Read the earlier state from this backup, for history that a pack has removed.")
    ] = "",
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Use the backup without proof that it is of this database. A wrong backup overwrites data.",
        ),
    ] = False,
    note: Annotated[str, typer.Option(help="Description to record in the new transaction.")] = "",
    addresses: ChangedDatabaseOption = DEFAULT_ADDRESSES,
    wait_timeout: ClusterTimeout = 10.0,
    shared: Annotated[
        Shared | None,
        typer.Option(
            help="Revert or skip changed objects that are also referenced from outside the folder. By default "
            "they are listed and nothing is changed."
        ),
    ] = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="List what would change, and change nothing.")
    ] = False,
    as_json: JsonOption = False,
    without: WithoutOption = None,
) -> None:
    """Revert a folder and its contents to an earlier state, while applications keep running.

    The folder's ancestors and everything outside it stay as they are; a deleted folder is inserted into its parent
    again. Objects keep their ids. The revert is one transaction, which can be undone. Run it where the classes on
    the path can be imported. It imports the modules that records name, and runs them with your credentials, so use
    it only if you trust all writers. For Zope and Plone use `undo`, `restore --in-place` or
    docs/examples/undelete.py. Exit status: 0 done, 1 refused, 2 invalid arguments.
    """
    from raftstorage.client.collections import NotUnique, StillReferred
    from raftstorage.client.objects.history.revert import apply_plan
    from raftstorage.client.objects.history.revert_plan import (
        RevertRefused,
        SharedPolicy,
        describe_shared,
        plan_revert,
    )
    from raftstorage.client.objects.indexes.audit import IndexMismatch
    from raftstorage.ops.inspection.revert_target import RevertTarget

    sys.path.insert(0, "")
    policy: SharedPolicy = "skip" if shared is Shared.SKIP else "include"
    with (
        _open_database(addresses, wait_timeout, read_only=dry_run) as db,
        _open_snapshot(db, at, backup, force) as (past, past_tid, reached, check_identity),
    ):

        def run(connection: Connection) -> tuple[dict[str, Any], str]:
            target = RevertTarget(connection, past, path)
            # The search for shared objects reads the whole database.
            with track_items("reading", "objects", len(db.storage)) as advance:
                plan = plan_revert(
                    connection,
                    past,
                    target.oid,
                    policy,
                    target.ancestors,
                    has_path=target.has_path,
                    list_shared=True,
                    on_object=advance,
                )
            check_identity(plan.subtree | plan.boundary)
            target.check_attachable(plan)
            is_refused = bool(plan.shared) and shared is None
            report = {"path": path, "at": reached, "dry_run": dry_run, "refused": is_refused}
            report |= _describe_plan(connection, past, plan, target)
            report["warnings"] = _check_other_databases(connection, plan, past_tid, without, dry_run=dry_run)
            listing = describe_shared(connection, plan)
            if not dry_run and not is_refused:
                with track_items("reverting", "objects", len(plan.changed)) as advance:
                    reverted = apply_plan(connection, past, plan, advance)
                if target.is_detached:
                    target.attach(reverted)
            return report, listing

        try:
            report, listing = db.run(run, note=note or f"{path} as it was at {reached}")
        except (RevertRefused, IndexMismatch, NotUnique, StillReferred) as error:
            raise CommandError(str(error)) from None
        except KeyError as error:
            advice = (
                "it did not exist at that time, or a pack has removed it. To read it from a backup, use "
                "--backup LOCATION"
            )
            raise CommandError(f"{path}: {error} is missing{'' if backup else f': {advice}'}") from None
    for warning in report["warnings"]:
        echo(f"warning: {warning}", err=True)
    if as_json:
        print_json(report)
    elif dry_run or not report["refused"]:
        _print_report(report)
        if listing and shared is not None:
            echo(f"{'included' if shared is Shared.INCLUDE else 'skipped'} shared objects:\n{listing}")
    if report["refused"]:
        raise CommandError(
            f"cannot revert {path}: these changed objects are also referenced from outside it:\n{listing}\n"
            "Nothing was changed. Use `--shared include` to revert them too, or `--shared skip` to leave them as "
            "they are"
        )


def _describe_plan(
    connection: Connection, past: Connection, plan: RevertPlan, target: RevertTarget
) -> dict[str, Any]:
    from raftstorage.client.objects.records.graph import iter_prefetched

    def describe(source: Connection, oid: bytes) -> dict[str, Any]:
        cls = type(source.get(oid))
        return {"oid": f"0x{int.from_bytes(oid):02x}", "class": f"{cls.__module__}.{cls.__qualname__}"}

    return {
        "changed": [describe(past, oid) for oid in iter_prefetched(plan.changed, past)],
        "shared": [
            describe(connection, oid) | {"referrer": describe(connection, plan.shared[oid])}
            for oid in iter_prefetched(plan.shared, connection)
        ],
        "collection_members": [describe(past, oid) for oid in iter_prefetched(plan.indexed, past)],
        "reinserted": target.is_detached,
        "replaced": target.replaces,
    }


def _print_report(report: dict[str, Any]) -> None:
    path, changed = report["path"], report["changed"]
    if report["dry_run"]:
        echo(f"dry run: reverting {path} to {report['at']} would change {format_count(len(changed), 'object')}")
        for each in changed:
            echo(f"  {each['class']} {each['oid']}")
    else:
        echo(f"{path} is as it was at {report['at']}: {format_count(len(changed), 'object')} reverted")
    if report["reinserted"]:
        verb = "would be" if report["dry_run"] else "was"
        replacing = ", replacing the newer item of that name" if report["replaced"] else ""
        echo(f"{path} {verb} inserted into its parent again{replacing}")
    if members := report["collection_members"]:
        classes = ", ".join(sorted({each["class"] for each in members}))
        echo(f"note: collections outside {path} also contain {len(members):,} of these objects ({classes})")


@contextmanager
def _open_database(addresses: str, wait_timeout: float, *, read_only: bool) -> Iterator[Database]:
    check_addresses(addresses)
    with open_cluster(addresses, "revert", wait_timeout) as cluster:
        require_not_filling(cluster, "revert in")
        if cluster.read_point() == Z64:
            raise CommandError(f"cannot revert in {cluster.location}: it is empty. Use `raftstorage restore`")
    with open_objects(addresses, wait_timeout, read_only=read_only) as db:
        yield db


@contextmanager
def _open_snapshot(
    db: Database, at: str, backup: str, force: bool
) -> Iterator[tuple[Connection, bytes, str, Callable[[Iterable[bytes]], None]]]:
    """Yield a historical connection, its tid and time, and a check of the oids that a revert takes from it.

    For a backup, the time is that of a transaction up to `at`.
    """
    from raftstorage.client import open as open_database

    if not backup:
        tid = _resolve_time(db, at)
        with db.at(tid) as past:
            yield past, tid, format_tid_time(parse_point_in_time(at)), lambda oids: None
        return
    from raftstorage.ops.backups.revert_source import RevertSource

    source = RevertSource(backup, at, db.storage, force=force)
    with open_database(source.backup) as old, old.connect() as past:
        tid = old.storage.lastTransaction()
        yield past, tid, format_tid_time(tid), source.check_identity


def _check_other_databases(
    connection: Connection, plan: RevertPlan, past_tid: bytes, waived: list[str] | None, *, dry_run: bool
) -> list[str]:
    """Refuse to revert a part of a joint commit. Returns warnings, as if another database may share an object."""
    from raftstorage.ops.inspection.joint import check_split_commits, iter_later_transactions

    cluster = connection.db().storage.cluster
    warnings = check_split_commits(
        [cluster],
        (each.tid for each in iter_later_transactions(cluster, past_tid)),
        waived=waived,
        advice="To reverse it in both, use `raftstorage undo --with {name}`",
        dry_run=dry_run,
        oids=set(plan.changed),
    )
    if plan.changed and gc_marker.is_or_was_marked(cluster):
        warnings.append("other databases may refer to these objects, which does not list them as shared")
    return warnings


def _resolve_time(db: Database, at: str) -> bytes:
    """Return the tid for the time `at`.

    Raises ValueError if the time is in the future, or in a period when a clock was wrong.
    """
    tid = parse_point_in_time(at)
    if is_tid(at):
        return tid
    if tid > seconds_to_tid(time.time() + MAX_CLOCK_SKEW_SECONDS):
        raise ValueError(f"{at} is in the future. Times are in UTC unless they name a zone")
    db.storage.catch_up()
    return min(resolve_time(db.storage, tid, refuse_doubt), db.storage.lastTransaction())
