"""Lists, verifies, tests and prunes the backup of one database, and describes the results for `backup`."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime

from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.manifest import IMAGES
from raftstorage.client.backup.segment import TransactionHeader
from raftstorage.client.backup.set_index import get_set_id
from raftstorage.client.backup.stores import BackupError
from raftstorage.ops.admin.databases import Outcome
from raftstorage.ops.backups import verify
from raftstorage.ops.backups.images import find_image_damage
from raftstorage.ops.backups.prune import Preview
from raftstorage.ops.backups.reads import track_reads
from raftstorage.ops.backups.restore import RestoreResult, run_test_restore
from raftstorage.ops.backups.restore_reports import record_test_restore
from raftstorage.ops.backups.writer import Progress
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.output.progress import track_count
from raftstorage.ops.output.terminal import echo
from raftstorage.proto.tids import Z64, format_tid_time
from raftstorage.proto.util.text import format_count, format_size, sanitize_text

#: The text output shortens a transaction's description to this length.
MAX_DESCRIPTION_CHARS = 200


def open_archive(location: str, exit_code: int = 2) -> Archive:
    """Open an existing backup. Raises CommandError with `exit_code` if there is no restorable backup."""
    return require_restorable(Archive(open_store(location)), location, exit_code)


def require_restorable(archive: Archive, location: str, exit_code: int = 2) -> Archive:
    """Like `open_archive`, for the backup at `location` that is already open."""
    if not archive.manifest.number:
        raise CommandError(f"{location}: there is no backup", exit_code)
    if archive.is_initial_run_pending:
        raise CommandError(
            f"{location}: nothing can be restored yet: the first backup is still running or was interrupted",
            exit_code,
        )
    return archive


def describe_progress(done: Progress) -> Outcome:
    """Describe what a backup run has saved."""
    if done.transactions:
        blobs = f", {format_count(done.blobs, 'blob')}" if done.blobs else ""
        text = (
            f"{format_count(done.transactions, 'transaction')}, {format_count(done.records, 'record')}"
            f"{blobs}, {format_size(done.bytes)} written"
        )
    else:
        text = "no new transactions at this secondary site" if done.stale else "no new transactions"
    coverage = "the database is empty" if done.last == Z64 else f"complete up to {format_tid_time(done.last)}"
    return Outcome(done._asdict() | {"last": done.last.hex()}, f"{text}: {coverage}")


def format_point_in_time(last: bytes) -> str:
    return "as of before the first commit" if last == Z64 else f"as of {format_tid_time(last)}"


def describe_restored(archive: Archive, point: bytes) -> Outcome:
    """Describe which database a restore to `point` has, and its last transaction."""

    def read_header() -> TransactionHeader | None:
        last = archive.last_transaction(point)
        parts = (part for part in archive.manifest.restore_chain(point) if part.after < last <= part.last)
        return next(filter(None, (archive.segment(part).find_header(last) for part in parts)), None)

    database_id = get_set_id(archive.store) or archive.manifest.origin or archive.manifest.timeline_id
    header = archive.read_despite_merges(point, read_header)
    description = header.description.decode(errors="replace") if header else ""
    fields = {"id": database_id, "time": header and format_tid_time(header.tid), "description": description}
    if header is None:
        return Outcome(fields, f"id {database_id}, no transactions")
    shown = sanitize_text(description, MAX_DESCRIPTION_CHARS) or "(no description)"
    return Outcome(fields, f"id {database_id}, last transaction {header.tid.hex()} at {fields['time']}: {shown}")


def list_points(archive: Archive, *, as_json: bool) -> Outcome:
    """List the points in time that can be restored. Unless `as_json` is set, problems go to standard error."""
    problems = archive.exclude_corrupt_segments()
    manifest, periods = archive.manifest, archive.list_wrong_periods()
    spans = [(format_tid_time(first), format_tid_time(last), every) for first, last, every in archive.spans()]
    blobs, bytes_ = 0, sum(part.size for part in manifest.parts)
    for _, size in archive.blobs():
        blobs, bytes_ = blobs + 1, bytes_ + size
    fields = {
        "last": manifest.last.hex(),
        "checked": manifest.complete_until,
        "bytes": bytes_,
        "blobs": blobs,
        "moments": [{"from": first, "to": last, "all": every} for first, last, every in spans],
        "wrong_periods": [
            {"from": format_tid_time(each.start), "to": format_tid_time(each.end)} for each in periods
        ],
        "problems": problems,
    }
    lines = [f"{first} to {last}: any point in time" if every else last for first, last, every in spans]
    lines += [f"{period}: a clock was wrong, so only a tid selects a point with certainty" for period in periods]
    for problem in () if as_json else problems:
        echo(f"{problem}. Points in time that depend on it are not listed", err=True)
    files = f"segments: {len(manifest.parts)}, blobs: {blobs}"
    checked = datetime.fromtimestamp(manifest.complete_until, UTC)
    state = "up to date at" if manifest.checked and not manifest.is_filling else "may be incomplete after"
    freshness = "" if problems else f"; {state} {checked:%Y-%m-%d %H:%M:%S} UTC"
    if freshness and (manifest.is_filling or not manifest.checked) and manifest.last == Z64:
        freshness = "; no transactions saved yet"
    return Outcome(fields, "\n".join([*lines, f"{format_size(bytes_)} ({files}){freshness}"]), int(bool(problems)))


def verify_archive(archive: Archive) -> Outcome:
    try:
        problems, unreadable = verify.verify(archive), []
    except verify.VerificationIncomplete as error:  # a script that reads only `problems` must not see a success
        problems, unreadable = [*error.problems, str(error)], error.unreadable
    try:
        if damage := "" if get_set_id(archive.store) else find_image_damage(archive.store):
            problems.append(
                f"the image is damaged, so a restore starts from the segments: {damage}. Delete the folder "
                f"{archive.store.name}/{IMAGES}, or replace the image with `raftstorage backup try --image`"
            )
    except BackupError as error:
        problems.append(f"cannot verify the image in {archive.store.name}, which may be intact")
        unreadable.append(str(error))
    text = "\n".join([*problems, *(f"not verified: {each}" for each in unreadable)]) or "the backup is intact"
    return Outcome({"problems": problems, "unreadable": unreadable}, text, int(bool(problems)))


@contextmanager
def try_restore(
    location: str, from_: str, wait_timeout: float, done: Mapping[str, RestoreResult]
) -> Iterator[Outcome]:
    """Run a test restore and yield its outcome. Afterwards, report it to the database `from_`, if one is given.

    `done` has the restores that have already run, by the name of their store. Only their checks remain.
    """
    store = open_store(location)
    begun = time.monotonic()
    backup = ""
    try:
        archive = Archive(store)
        backup = archive.manifest.backup if archive.manifest.number else ""
        require_restorable(archive, location, 1)
        if (found := done.get(store.name)) is None:
            with track_restore(archive, archive.manifest.last) as on_progress:
                found = run_test_restore(archive, on_progress)
        restored = describe_restored(archive, archive.latest_state(found.last))
        if count := verify.check_references(archive, from_, wait_timeout):
            missing = format_count(count, "missing object")
            echo(f"warning: the database itself refers to {missing}. See `raftstorage backup verify`", err=True)
    except Exception as error:
        if from_:
            seconds, problem = time.monotonic() - begun, str(error) or type(error).__name__
            try:
                record_test_restore(store, backup, from_, wait_timeout, seconds, problem)
            except Exception as report_error:
                echo(f"could not report the result to the database: {report_error}", err=True)
        raise
    yield Outcome(
        found._asdict() | {"last": found.last.hex(), "seconds": round(found.seconds, 3)} | restored.fields,
        f"restored in {found.seconds:.1f} s, {format_point_in_time(found.last)}: "
        f"{format_count(found.objects, 'object')} in {format_count(found.transactions, 'transaction')}, "
        f"{format_size(found.bytes)}\n{restored.text}",
    )
    if from_:
        record_test_restore(store, backup, from_, wait_timeout, found.seconds)


def describe_preview(preview: Preview) -> Outcome:
    spans = {"kept": preview.kept, "dropped": preview.dropped}
    fields = {
        name: [
            {"from": format_tid_time(first), "to": format_tid_time(last), "all": first < last}
            for first, last in each
        ]
        for name, each in spans.items()
    } | {
        "reference_time": preview.reference_time,
        "max_written_bytes": preview.max_written_bytes,
        "deleted_files": preview.deleted_files,
        "deleted_bytes": preview.deleted_bytes,
    }
    reference_time = datetime.fromtimestamp(preview.reference_time, UTC)
    lines = [f"retention counts back from {reference_time:%Y-%m-%d %H:%M:%S} UTC"]
    for first, last, action in sorted(
        (*span, action) for action, each in (("keep", preview.kept), ("drop", preview.dropped)) for span in each
    ):
        lines.append(
            f"{action} {format_tid_time(first)}" + (f" to {format_tid_time(last)}" if first < last else "")
        )
    lines.append(
        f"dry run: a prune would write up to {format_size(preview.max_written_bytes)}, and delete "
        f"{format_count(preview.deleted_files, 'obsolete file')} ({format_size(preview.deleted_bytes)}). "
        "Nothing was changed"
    )
    return Outcome(fields, "\n".join(lines))


@contextmanager
def track_restore(archive: Archive, point: bytes) -> Iterator[Callable[[int, int], object]]:
    """Show a progress bar, and yield the `on_progress` function for a restore up to `point`."""
    # The total is an upper bound, because `point` may be in the middle of the last segment.
    total = sum(part.transactions for part in archive.manifest.restore_chain(point))
    # Reads are reported too, because one transaction can take longer than the supervisor waits.
    with track_reads(archive, "restoring"), track_count("restoring", "transactions") as update:
        update(0, total)
        yield lambda transactions, _: update(transactions, total)
