"""Finds the transactions that have changed an object or a value inside it, and what each has changed.

A change is the difference between the snapshots before and after a transaction. It is not read from the records
that the transaction wrote: a BTree moves keys between its nodes, and unlinks a node without writing it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from raftstorage.ops.browser.btrees import children_of, is_collection
from raftstorage.ops.browser.changes import (
    TOO_LARGE,
    UNLISTED_NODES,
    UNREADABLE,
    Group,
    list_group_revisions,
    list_nodes,
)
from raftstorage.ops.browser.diff import Change, diff_records, diff_value
from raftstorage.ops.browser.parts import MAY_HAVE_ARRIVED, MAY_HAVE_LEFT, list_split_leaves, may_be_part
from raftstorage.ops.browser.snapshot import Snapshot, references_in
from raftstorage.ops.browser.source import BLOB_CLASS, Revision, Source
from raftstorage.ops.browser.urls import Location
from raftstorage.ops.browser.values import NOTHING, ComparisonTooLarge, get_attribute
from raftstorage.ops.inspection.log import MAX_REVISIONS
from raftstorage.ops.inspection.packs import PACKED_CHANGES, is_packed
from raftstorage.ops.inspection.pickle_reader import Reference
from raftstorage.proto.tids import Z64, previous_tid
from raftstorage.proto.util.text import format_count

#: A search examines at most this many transactions.
MAX_EXAMINED_TRANSACTIONS = 200
TOO_MANY_NODES = "This object has too many items to compare here."


class State(NamedTuple):
    """An object or a value in one snapshot.

    Attributes:
        records: The records that determine it. Empty if the object does not exist.
        value: The value inside the object, or NOTHING.
        is_complete: False if `records` lacks nodes of a BTree, because it has too many.
    """

    records: Sequence[Revision] = ()
    value: Any = NOTHING
    is_complete: bool = True

    @property
    def serial(self) -> bytes:
        return max(each.serial for each in self.records)

    @property
    def next(self) -> bytes | None:
        return min((each.next for each in self.records if each.next), default=None)


@dataclass(frozen=True, slots=True)
class Difference:
    """What a transaction has changed. `note` describes or limits what `changes` cannot show."""

    changes: Sequence[Change] = ()
    note: str = ""
    is_new: bool = False
    is_gone: bool = False


class Entry(NamedTuple):
    """A transaction in a history."""

    transaction: Any
    difference: Difference


def read_state(source: Source, location: Location, at: bytes) -> State:
    """Return the object or value at `location`, as of the tid `at`."""
    view = Snapshot(source, at)
    found = view.find(location.oid)
    if found is None:
        return State()
    if location.element_path:
        element = view.find_element(found, location.element_path, follows_leaves=location.is_opened_by_oid)
        return State([found, *view.loaded_nodes], NOTHING if element is None else element.value)
    if not is_collection(found.record):
        nodes = list_nodes(view, children_of(found.record.state))
    else:
        nodes = list_nodes(view, references_in(get_attribute(found.record.state, "_members")))
    return State([found, *(nodes or ())], is_complete=nodes is not None)


# ---- one transaction ---------------------------------------------------------------------------------------


def compare(source: Source, location: Location, transaction: Any, groups: Sequence[Group] = ()) -> Difference:
    """Return what a transaction has changed at `location`.

    With `groups`, only those written records of the object are compared, which works for a BTree of any size.
    """
    if is_packed(transaction):
        return Difference(note=PACKED_CHANGES)
    before, after = Snapshot(source, previous_tid(transaction.tid)), Snapshot(source, transaction.tid)
    if groups:
        old, new = _read_written_states(before, after, location.oid, groups)
    else:
        old, new = (read_state(source, location, view.at) for view in (before, after))
    is_part = any(may_be_part(location, state.records[0]) for state in (old, new) if state.records)
    if is_part and old.records and new.records and not (groups or location.element_path):
        leaves = list_split_leaves(before, after, old.records, new.records[0])
        new = State([*new.records, *(leaves or ())], is_complete=new.is_complete and leaves is not None)
    arrival = MAY_HAVE_ARRIVED if is_part and not (old.records or groups) else ""
    if problem := next((each.record.problem for each in (*old.records, *new.records) if each.record.problem), ""):
        return Difference(note=f"{UNREADABLE}: {problem}")
    try:
        if location.element_path:
            has_left = is_part and new.value is NOTHING and len(location.element_path) == 1
            changes = diff_value(old.value, new.value)
            return Difference(changes, (MAY_HAVE_LEFT if has_left else arrival) if changes else "")
        if not new.records:
            return Difference(is_gone=True)
        if new.records[0].record.class_name == BLOB_CLASS:
            return Difference(note=_describe_blob(source, old, new), is_new=not old.records)
        if not (old.is_complete and new.is_complete):
            return Difference(note=TOO_MANY_NODES, is_new=not old.records)
        note = arrival if all(each.is_certain for each in groups) else UNLISTED_NODES
        return Difference(_compare_objects(before, old, after, new), note, is_new=not old.records)
    except ComparisonTooLarge:
        return Difference(note=TOO_LARGE)


def _read_written_states(before: Snapshot, after: Snapshot, oid: bytes, groups: Sequence[Group]) -> list[State]:
    """Return an object's states before and after a transaction, with only the nodes that `groups` have changed."""
    revisions = [list_group_revisions(before, after, each.oids)[:2] for each in groups]
    states = []
    for side, view in enumerate((before, after)):
        owner = view.find(oid)
        nodes = [node for each in revisions for node in each[side] if node.oid != oid]
        states.append(State() if owner is None else State([owner, *nodes]))
    return states


def _describe_blob(source: Source, old: State, new: State) -> str:
    sizes = (source.blob_size(each.oid, each.serial) for each in (*old.records, *new.records))
    texts = ["an unknown size" if size is None else format_count(size, "byte") for size in sizes]
    return f"The content was {'replaced' if old.records else 'stored'}: {' → '.join(texts)}"


def _compare_objects(before: Snapshot, old: State, after: Snapshot, new: State) -> list[Change]:
    owner = new.records[0]
    unchanged = {(each.oid, each.serial) for each in old.records} & {(e.oid, e.serial) for e in new.records}
    olds, news = ([e for e in state.records if (e.oid, e.serial) not in unchanged] for state in (old, new))
    has_members = is_collection(owner.record) and len(new.records) > 1
    if has_members:  # the collection's own record holds only the declaration
        olds, news = ([each for each in nodes if each.oid != owner.oid] for nodes in (olds, news))
    changes = diff_records([each.record for each in olds], [each.record for each in news])
    return [_name_member(change, before, after, owner) for change in changes] if has_members else changes


def _name_member(change: Change, before: Snapshot, after: Snapshot, collection: Revision) -> Change:
    """Name a collection's member by its key. The tree of members has only oids as keys."""
    view, member = (before, change.old) if change.new is NOTHING else (after, change.new)
    is_object = isinstance(member, Reference)
    return change._replace(path=view.find_member_path(collection, bytes.fromhex(member.oid)) if is_object else ())


# ---- all transactions --------------------------------------------------------------------------------------


class History:
    """The transactions that have changed an object or a value, from the tid `until` backwards.

    Attributes:
        unexamined: The tid at which the iteration would continue, or None once it has reached the beginning.
        ends_at_pack: Whether a pack has removed the rest of the history.
        is_complete: False if only the root of a BTree was followed, because the tree has too many nodes.
    """

    def __init__(self, source: Source, location: Location, until: bytes) -> None:
        self._source = source
        self._location = location
        self.unexamined: bytes | None = until
        self.ends_at_pack = False
        self.is_complete = True

    def __iter__(self) -> Iterator[Entry]:
        for _ in range(MAX_EXAMINED_TRANSACTIONS):
            if self.unexamined is None or (tid := self._find_latest_write(self.unexamined)) is None:
                self.unexamined = None
                return
            transaction = self._source.get_transaction(tid)
            self.ends_at_pack = is_packed(transaction)
            self.unexamined = None if self.ends_at_pack else previous_tid(tid)
            difference = compare(self._source, self._location, transaction)
            # A transaction that wrote a value's record may have changed only other values in that record.
            if (
                not self._location.element_path
                or difference.changes
                or (difference.note and not self.ends_at_pack)
            ):
                yield Entry(transaction, difference)

    def _find_latest_write(self, at: bytes) -> bytes | None:
        state = read_state(self._source, self._location, at)
        self.is_complete &= state.is_complete
        if state.records:
            return state.serial
        revisions = self._source.revisions(self._location.oid, 0, MAX_REVISIONS)  # these include deletions
        return next((each.tid for each in revisions if Z64 < each.tid <= at), None)


def find_adjacent_changes(source: Source, location: Location, at: bytes) -> tuple[bytes | None, bytes | None]:
    """Return the tids of the last change up to `at`, and of the next change. Each is None if it is unknown."""
    state = read_state(source, location, at)
    if not location.element_path:
        return (state.serial, state.next) if state.records and state.is_complete else (None, None)
    last = next((entry.transaction.tid for entry in History(source, location, at)), None)
    for _ in range(MAX_EXAMINED_TRANSACTIONS):
        if (tid := state.next) is None:
            break
        if compare(source, location, source.get_transaction(tid)) != Difference([]):
            return last, tid
        state = read_state(source, location, tid)
    return last, None
