"""`restore --in-place`: selects the databases and their backups, shows the plan, and reports the result."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

from raftstorage.client.backup.locations import open_store
from raftstorage.client.cluster import Cluster
from raftstorage.ops.arguments.database import has_database_name
from raftstorage.ops.backups.backup_set import BackupSet, RestorePoint, is_backup_set, list_named_backups
from raftstorage.ops.backups.in_place import require_operator, restore_in_place
from raftstorage.ops.backups.in_place_plan import RestorePlan
from raftstorage.ops.backups.restore_targets import find_backup, select_one
from raftstorage.ops.backups.single import describe_restored
from raftstorage.ops.connect.clusters import open_cluster
from raftstorage.ops.connect.other_databases import describe_choices, refuse_omission
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.output.terminal import echo, print_result, prompt
from raftstorage.proto.commands import format_command
from raftstorage.proto.databases import DEFAULT_DATABASE
from raftstorage.proto.periods import refuse_doubt
from raftstorage.proto.tids import format_tid_time
from raftstorage.proto.util.text import format_count, format_size, quote_argument, sanitize_text

#: The preview lists this many of the most frequent classes, and of the most frequent descriptions.
MAX_LISTED_ROWS = 10
MAX_DESCRIPTION_CHARS = 80


class _Discarded(NamedTuple):
    """The transactions of one database that a restore reverses."""

    tids: list[bytes]
    descriptions: Counter[str]


def run_in_place(
    location: str,
    databases: Sequence[str],
    *,
    at: str,
    storage: str,
    waived: Sequence[str] | None,
    dry_run: bool,
    yes: bool,
    as_json: bool,
    wait_timeout: float,
) -> None:
    """Return `databases`, each given as addresses with its name, to the time `at` in the backup at `location`."""
    from raftstorage.ops.inspection.joint import check_split_commits

    begun, warnings = time.monotonic(), list[str]()
    discarded: dict[str, _Discarded] = {}  # by database

    def confirm(plans: Sequence[RestorePlan]) -> bool:
        for plan in plans:
            discarded[_name(plan.target)] = _list_discarded(plan)
            echo("\n".join(_describe(plan, discarded[_name(plan.target)])), err=as_json)
        if not any(plan.objects for plan in plans):
            return False
        warnings.extend(
            check_split_commits(
                [plan.target for plan in plans],
                (tid for each in discarded.values() for tid in each.tids),
                waived=waived,
                advice="To restore it too, add --with {name}",
                dry_run=dry_run,
            )
        )
        warnings.extend(_find_warnings(plans))
        for warning in warnings:
            echo(f"warning: {warning}", err=True)
        question = (
            "Stop queue workers first, or they repeat the jobs that were done since then, such as sending mail. "
            "This also reverts the changes that are committed until it ends. "
            f"Type yes to restore {' and '.join(databases)}: "
        )
        if not (dry_run or yes or prompt(question).lower() in ("y", "yes")):
            raise CommandError("nothing was restored")
        return not dry_run

    with ExitStack() as stack:
        targets = [
            stack.enter_context(open_cluster(each, "restore", wait_timeout, read_only=dry_run))
            for each in databases
        ]
        for target in targets:  # every node would otherwise deliver a list of all restored oids
            target.invalidations.needs_oids = False
        if not dry_run:
            require_operator(targets[0])
        if len(targets) == 1 and not (storage or has_database_name(databases[0])):
            omitted = list_named_backups(open_store(location))
            refuse_omission("the restore", omitted, describe_choices(targets[0], has_all=False))
        sources = (  # `restore_in_place` refuses an empty state, without advising --allow-empty
            [select_one(location, storage, at, allow_empty=True, on_doubt=refuse_doubt)]
            if storage
            else _select(location, targets, at)
        )
        plans, tid, held_seconds = restore_in_place(list(zip(sources, targets, strict=True)), confirm)
    if tid is not None:
        others = "".join(f" --with {quote_argument(_name(each))}" for each in targets[1:])
        undo = format_command("undo", tid.hex(), cluster=databases[0])
        text = (
            f"restored {format_count(sum(plan.objects for plan in plans), 'object')} in transaction {tid.hex()}, "
            f"and held writers for {held_seconds:.1f} s\n"
            f"to reverse the restore: {undo}{others}"
        )
    else:
        text = "dry run: nothing was changed" if dry_run else "nothing differs, so nothing was changed"
    fields = {
        "last": max(plan.saved_tid for plan in plans).hex(),
        "seconds": round(time.monotonic() - begun, 3),
        "tid": tid and tid.hex(),
        "held_seconds": round(held_seconds, 3),
        "dry_run": dry_run,
        "databases": {_name(plan.target): _as_json(plan, discarded[_name(plan.target)]) for plan in plans},
        "warnings": warnings,
    }
    print_result(text, fields, as_json)


def _name(target: Cluster) -> str:
    return target.database or DEFAULT_DATABASE


def _select(location: str, targets: Sequence[Cluster], at: str) -> list[RestorePoint]:
    """Return each target's state at the time `at`. The states of several targets split no transaction."""
    store = open_store(location)
    if len(targets) > 1 and not is_backup_set(store):
        raise CommandError(f"cannot restore several databases from {location}: it was not made with backup --all")
    archives = [find_backup(location, each, at) for each in targets]
    if len(targets) == 1:
        return [RestorePoint(_name(targets[0]), archives[0], archives[0].resolve_point(at or None, refuse_doubt))]
    locations = [each.store.name for each in archives]
    points = {
        each.archive.store.name: each for each in BackupSet(store).resolve(at or None, locations, refuse_doubt)
    }
    for target, wanted in zip(targets, locations, strict=True):
        if wanted not in points:
            raise CommandError(
                f"cannot restore {_name(target)} in place: it was not in the backup at that time. Choose a later "
                "time, or leave it out"
            )
    return [points[each] for each in locations]


def _list_discarded(plan: RestorePlan) -> _Discarded:
    from raftstorage.ops.inspection.joint import iter_later_transactions

    discarded = _Discarded([], Counter())
    for each in iter_later_transactions(plan.target, plan.source.point) if plan.objects else ():
        discarded.tids.append(each.tid)
        description = each.description.decode(errors="replace")[:MAX_DESCRIPTION_CHARS]
        discarded.descriptions[sanitize_text(description) or "(no description)"] += 1
    return discarded


def _describe(plan: RestorePlan, discarded: _Discarded) -> Iterator[str]:
    yield f"{plan.target.location}, compared with {format_tid_time(plan.saved_tid)} ({plan.saved_tid.hex()}):"
    yield f"  backup: {describe_restored(plan.source.archive, plan.source.point).text}"
    blobs = f", with {format_count(plan.blobs, 'blob')} ({format_size(plan.blob_bytes)})" if plan.blobs else ""
    yield f"  {format_count(plan.objects, 'object')} to restore ({format_size(plan.record_bytes)}){blobs}"
    for name, count in plan.classes.most_common(MAX_LISTED_ROWS):
        yield f"  {count:>10,}  {name}"
    if discarded.tids:
        yield f"  {format_count(len(discarded.tids), 'transaction')} to discard, not counting packed ones"
    for description, count in discarded.descriptions.most_common(MAX_LISTED_ROWS):
        yield f"  {count:>10,}  {description}"
    if plan.newer_objects:
        yield f"  {format_count(plan.newer_objects, 'newer object')} to leave as garbage"


def _find_warnings(plans: Sequence[RestorePlan]) -> Iterator[str]:
    for plan in plans:
        if plan.is_referenced and len(plans) == 1:
            yield (
                f"other databases may refer to objects in {_name(plan.target)}. Those references stay valid, and "
                "newer objects keep their current state"
            )


def _as_json(plan: RestorePlan, discarded: _Discarded) -> dict[str, Any]:
    return describe_restored(plan.source.archive, plan.source.point).fields | {
        "last": plan.saved_tid.hex(),
        "objects": plan.objects,
        "discarded_transactions": len(discarded.tids),
        "bytes": plan.record_bytes,
        "blobs": plan.blobs,
        "blob_bytes": plan.blob_bytes,
        "newer_objects": plan.newer_objects,
        "classes": dict(plan.classes.most_common()),
    }
