"""`raftstorage show`: one object with its history, or one transaction with its records."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from raftstorage.client import ClientStorage
from raftstorage.client.storage.history.snapshot_reader import SnapshotReader
from raftstorage.ops.inspection.log import decode_extension, one_line, printable, revisions_of
from raftstorage.ops.inspection.packs import explain_packed_state
from raftstorage.ops.inspection.pickle_reader import summarize
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.tids import AFTER_ALL_TIDS, format_tid_time, next_tid, parse_oid, parse_tid, previous_tid
from raftstorage.proto.util.text import format_count
from ZODB.POSException import POSKeyError

#: The text output has at most this many changes of one object.
MAX_PRINTED_CHANGES = 30


def describe(storage: ClientStorage, name: str, *, at: bytes | None = None, revisions: int = 20) -> dict[str, Any]:
    """Describe the transaction with the tid `name` or, if there is none, the object with that oid.

    An object is described as of the tid `at`, or as it is now. Returns a JSON-serializable dict. Raises
    CommandError if neither exists.
    """
    try:
        tid = parse_tid(name)
    except ValueError:
        tid = None
    found = None if tid is None else next(iter(storage.iterator(tid, tid)), None)
    if found is not None:
        return _describe_transaction(storage, found)
    oid = parse_oid(name)
    try:
        return _describe_object(storage, oid, at, revisions)
    except POSKeyError:
        what = "object" if tid is None else "transaction or object"
        raise CommandError(f"there is no {what} {name}" + ("" if at is None else f" at {at.hex()}")) from None


def _describe_object(storage: ClientStorage, oid: bytes, at: bytes | None, revisions: int) -> dict[str, Any]:
    if at is not None and (reason := explain_packed_state(storage, at)):
        raise CommandError(f"the state at {at.hex()} is not available: {reason}. Choose a later time")
    *history, oldest = revisions_of(storage, oid, revisions + 1)
    has_more = len(history) == revisions
    if not has_more:
        history.append(oldest)
    before = AFTER_ALL_TIDS if at is None or at > AFTER_ALL_TIDS else next_tid(at)
    shown: dict[str, Any] = {"oid": oid.hex()}
    try:
        record = storage.loadBefore(oid, before)
    except POSKeyError:
        if at is not None:
            raise
        record = None
        shown["deleted"] = True
    if record is None and at is not None:
        raise POSKeyError(oid)
    if record is not None:
        data, serial, following = record
        shown |= {
            "tid": serial.hex(),
            "time": format_tid_time(serial),
            "next": following.hex() if following else None,
        }
        shown |= _describe_record(data)
        if blob := SnapshotReader(storage.cluster, serial).blob_info(oid, serial):
            shown["blob_size"], _ = blob
    shown["history"] = [
        {
            "tid": each.tid.hex(),
            "time": format_tid_time(each.tid),
            "user": each.user.decode(errors="replace"),
            "description": each.description.decode(errors="replace"),
            "size": each.size,
        }
        for each in history
    ]
    if has_more:
        shown["earlier"] = "not listed"
    elif explain_packed_state(storage, previous_tid(oldest.tid)):
        shown["earlier"] = "packed"
    return shown


def _describe_record(data: bytes) -> dict[str, Any]:
    found = summarize(data)
    shown: dict[str, Any] = {"class": found.class_name, "size": len(data)}
    if found.problem:
        shown["problem"] = found.problem
    shown["references"] = [
        {"oid": each.oid}
        | ({"class": each.class_name} if each.class_name else {})
        | ({"database": each.database} if each.database else {})
        | ({"weak": True} if each.weak else {})
        for each in found.references
    ]
    return shown


def _describe_transaction(storage: ClientStorage, found: Any) -> dict[str, Any]:
    records = []
    for record in found:
        shown: dict[str, Any] = {"oid": record.oid.hex()}
        if record.data is None:
            shown["deleted"] = True
        else:
            summary = _describe_record(record.data)
            shown |= {"class": summary["class"], "size": summary["size"], "references": len(summary["references"])}
            shown |= {"problem": summary["problem"]} if "problem" in summary else {}
        if record.data_txn:
            shown["same_as"] = record.data_txn.hex()
        if record.blob is not None:
            shown["blob_size"] = record.blob.size
        records.append(shown)
    return {
        "tid": found.tid.hex(),
        "time": format_tid_time(found.tid),
        "status": found.status if isinstance(found.status, str) else found.status.decode("latin-1"),
        "user": found.user.decode(errors="replace"),
        "description": found.description.decode(errors="replace"),
        "extension": decode_extension(found.extension_bytes) if found.extension_bytes else None,
        "records": records,
    }


# ---- Text output -----------------------------------------------------------------------------------------------


def format_lines(found: dict[str, Any]) -> Iterator[str]:
    """Format a result of `describe` as lines of text."""
    return map(printable, _format_transaction(found) if "records" in found else _format_object(found))


def _format_transaction(found: dict[str, Any]) -> Iterator[str]:
    yield f"transaction {found['tid']}  {found['time']}"
    for name in ("user", "description", "extension"):
        if found[name]:
            yield f"{name}: {one_line(str(found[name]))}"
    if found["status"] == "p":
        yield "packed: it may have written more records than these, and its changes are unknown"
    if "note" in found:
        yield f"note: {found['note']}"
    rows = []
    for each in found["records"]:
        notes = [
            *([format_count(each["references"], "reference")] if each.get("references") else []),
            *(["new"] if each.get("new") else []),
            *([f"part of {each['part_of']}"] if "part_of" in each else []),
            *(["deleted"] if each.get("deleted") else []),
            *([f"as of {each['same_as']}"] if "same_as" in each else []),
            *([f"blob of {format_count(each['blob_size'], 'byte')}"] if "blob_size" in each else []),
            *([each["problem"]] if "problem" in each else []),
        ]
        size = f"{each['size']:,} bytes" if "size" in each else ""
        rows.append((each["oid"], size, each.get("class", ""), ", ".join(notes)))
    for line, record in zip(_align_columns(rows), found["records"], strict=True):
        yield line
        yield from _format_changes(record)


def _format_changes(record: dict[str, Any]) -> Iterator[str]:
    changes = record.get("changes", [])
    for each in changes[:MAX_PRINTED_CHANGES]:
        if each["old"] is None:
            words = each["path"], "added:", each["new"]
        elif each["new"] is None:
            words = each["path"], "removed:", each["old"]
        else:
            words = each["path"], f"{each['old']} →", each["new"]
        yield "    " + " ".join(filter(None, words))
    if len(changes) > MAX_PRINTED_CHANGES:
        yield f"    and {len(changes) - MAX_PRINTED_CHANGES:,} more, which --json lists"
    if "note" in record:
        yield f"    {record['note']}"


def _format_object(found: dict[str, Any]) -> Iterator[str]:
    if found.get("deleted"):
        yield f"object {found['oid']} is deleted"
    else:
        yield f"object {found['oid']}  {found['class']}"
        following = f", then changed by {found['next']}" if found["next"] else ""
        yield f"{found['size']:,} bytes since {found['tid']}  {found['time']}{following}"
        if "blob_size" in found:
            yield f"blob of {format_count(found['blob_size'], 'byte')}"
        if "problem" in found:
            yield found["problem"]
        rows = []
        for each in found["references"]:
            database = f"in database {each['database']}" if "database" in each else ""
            rows.append(("  ->", each["oid"], each.get("class", ""), database, "weak" if "weak" in each else ""))
        yield from _align_columns(rows)
    yield "history, newest first:"
    yield from _align_columns(
        [
            (
                f"  {each['tid']}",
                each["time"],
                f"{each['size']:,} bytes",
                one_line(each["user"]),
                one_line(each["description"]),
            )
            for each in found["history"]
        ]
    )
    if "earlier" in found:
        yield f"  any earlier revisions are {found['earlier']}"


def _align_columns(rows: Sequence[tuple[str, ...]]) -> Iterator[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        yield "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()
