"""`raftstorage undo`: atomically undoes one or more transactions in a single new transaction."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Any

from raftstorage.client import ClientStorage
from raftstorage.client.objects.database import Database
from raftstorage.client.objects.history.revert_plan import UNDELETE_ADVICE, ZOPE_ROOT_KEY
from raftstorage.client.objects.history.undo import UndoError
from raftstorage.client.objects.opening import DEFAULT_CACHE_OBJECTS
from raftstorage.client.objects.records.classes import ClassResolver
from raftstorage.client.objects.records.graph import load_record_before
from raftstorage.ops.inspection.allowed_classes import COLLECTION_CLASSES
from raftstorage.ops.inspection.log import printable
from raftstorage.ops.inspection.pickle_reader import summarize
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.databases import DEFAULT_DATABASE
from raftstorage.proto.records import may_have_attribute
from raftstorage.proto.tids import AFTER_ALL_TIDS, Z64
from raftstorage.proto.util.text import format_count
from ZODB.Connection import TransactionMetaData
from ZODB.POSException import ConflictError

#: The text output lists at most this many objects.
MAX_LISTED_OBJECTS = 20
#: An UndoError that contains this text is a conflict that `--resolve` might resolve.
_CONFLICT_TEXT = "modified by a later transaction"


@dataclass(frozen=True, slots=True)
class Change:
    """The effect of an undo on one object: "changed", "removed" or "restored".

    `class_name` is the object's class after the undo or, if it is removed, before the undo.
    """

    oid: bytes
    effect: str
    class_name: str


@dataclass(frozen=True, slots=True)
class UndoResult:
    """The result of an undo. `tid` is the new transaction. A dry run has no tid, and fills `changes` instead.

    `others` has the results in the other databases of a joint undo, by name.
    """

    tid: bytes | None
    oids: list[bytes]
    changes: list[Change] = field(default_factory=list)
    others: Mapping[str, UndoResult] = field(default_factory=dict)


def undo(
    storage: ClientStorage,
    tids: Sequence[bytes],
    *,
    user: str,
    note: str,
    dry_run: bool,
    resolve: bool = False,
    max_changes: int | None = None,
    others: Sequence[ClientStorage] = (),
) -> UndoResult:
    """Undo transactions, newest first. Raises CommandError, and changes nothing, if that is not possible.

    With `resolve`, the classes of objects that were modified later are imported to resolve the conflicts, which
    runs code named in the database. Without it, no such code runs. A dry run describes at most `max_changes`
    changes. The parts of the transactions in the `others` databases are undone in the same commit.
    """
    newest_first = sorted(set(tids), reverse=True)
    storages = [storage, *others]
    if len({each.cluster.database_id for each in storages}) < len(storages):
        raise CommandError("a database is given twice: remove it from --with", 2)
    parts = [[tid for tid in newest_first if _has_transaction(each, tid)] for each in storages]
    if missing := set(tids).difference(*parts):
        raise CommandError(f"there is no transaction {max(missing).hex()}{_advise_undelete(storage)}")
    # Keep the bytes as they were typed, even if they are not valid UTF-8.
    author, description = (each.encode(errors="surrogateescape") for each in (user, note))
    meta = TransactionMetaData(author, description or "undo " + " ".join(tid.hex() for tid in newest_first))
    outcomes: dict[int, tuple[bytes | None, dict[bytes, bytes]]] = {}
    remaining = [number for number, part in enumerate(parts) if part]
    remaining.sort(key=lambda number: storages[number].sortKey(), reverse=True)  # vote in the applications' order

    def undo_next() -> None:
        """Undo in the next database. The calls nest, so that all databases have voted before the first commits."""
        if remaining:
            number = remaining.pop()
            outcomes[number] = _undo_part(storages[number], meta, parts[number], dry_run, resolve, undo_next)

    undo_next()
    made = next((tid for tid, _ in outcomes.values()), None)
    results = []
    # Describe the changes only now that no commit is in progress, so that these reads block no other transaction.
    for number, each in enumerate(storages):
        undone = outcomes[number][1] if number in outcomes else {}
        changes = _describe_changes(each, dict(islice(undone.items(), max_changes))) if dry_run else []
        results.append(UndoResult(made, list(undone), changes))
    names = (each.cluster.database or DEFAULT_DATABASE for each in others)
    return replace(results[0], others=dict(zip(names, results[1:], strict=True)))


def _has_transaction(storage: ClientStorage, tid: bytes) -> bool:
    return next(iter(storage.iterator(tid, tid)), None) is not None


def _advise_undelete(storage: ClientStorage) -> str:
    """Return a sentence to append to a refusal if the database may hold a Plone site, and otherwise ""."""
    root = load_record_before(storage, Z64, AFTER_ALL_TIDS) or b""
    return f". {UNDELETE_ADVICE}" if may_have_attribute(root, ZOPE_ROOT_KEY) else ""


def _undo_part(
    storage: ClientStorage,
    meta: TransactionMetaData,
    tids: Sequence[bytes],
    dry_run: bool,
    resolve: bool,
    on_voted: Callable[[], object],
) -> tuple[bytes | None, dict[bytes, bytes]]:
    db = Database(
        storage,
        classes=ClassResolver(allowed=None if resolve else COLLECTION_CLASSES),
        cache_objects=DEFAULT_CACHE_OBJECTS,
        cache_bytes=0,
        pool_size=1,
        database_name="",
        databases={},
        makes_root=False,
    )
    try:
        return db.undo_with_metadata(meta, tids, dry_run=dry_run, on_voted=on_voted)
    except ConflictError as error:
        raise CommandError(f"nothing was undone because of a concurrent commit; try again: {error}") from None
    except UndoError as error:
        which = f"transaction {error.tid.hex()}" if error.tid else "a transaction"
        hint = " (with --resolve, the objects' classes may be able to resolve the conflict, if they are installed)"
        more = hint if not resolve and _CONFLICT_TEXT in str(error) else ""
        more += _advise_undelete(storage)
        raise CommandError(
            f"nothing was undone, because {which} cannot be undone: {printable(str(error))}{more}"
        ) from None


def _describe_changes(storage: ClientStorage, undone: Mapping[bytes, bytes]) -> list[Change]:
    found = []
    for oid, tid in undone.items():
        earlier, current = load_record_before(storage, oid, tid), load_record_before(storage, oid, AFTER_ALL_TIDS)
        effect = "removed" if earlier is None else "restored" if current is None else "changed"
        data = current if earlier is None else earlier
        found.append(Change(oid, effect, "?" if data is None else summarize(data).class_name))
    return found


def as_json(undone: UndoResult) -> dict[str, Any]:
    """Convert the result of an undo to a JSON-serializable dict."""
    effects = {each.oid: {"effect": each.effect, "class": each.class_name} for each in undone.changes}
    return {
        "tid": undone.tid.hex() if undone.tid is not None else None,
        "objects": [{"oid": oid.hex(), **effects.get(oid, {})} for oid in undone.oids],
    } | ({"with": {name: as_json(each) for name, each in undone.others.items()}} if undone.others else {})


def format_lines(undone: UndoResult) -> Iterator[str]:
    """Format the result of an undo as lines of text."""
    yield from _format_part(undone)
    for name, other in undone.others.items():
        first, *rest = _format_part(other)
        yield from (f"database {name}: {first}", *rest)


def _format_part(undone: UndoResult) -> Iterator[str]:
    if undone.tid is not None:
        yield f"undone by {undone.tid.hex()}: {format_count(len(undone.oids), 'object')} changed"
        return
    yield f"can be undone: {format_count(len(undone.oids), 'object')} would change"
    for each in undone.changes[:MAX_LISTED_OBJECTS]:
        yield printable(f"  {each.oid.hex()}  {each.effect:8}  {each.class_name}")
    if len(undone.oids) > MAX_LISTED_OBJECTS:
        yield f"  and {len(undone.oids) - MAX_LISTED_OBJECTS} more"
