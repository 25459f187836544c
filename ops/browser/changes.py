"""Finds what a transaction has changed from the records that it wrote. This does not need Flask.

A BTree moves a key to another node only if it also writes their parent. Written nodes that are parent and child,
before or after the transaction, are therefore compared together, and a moved key is no change. A key that the
transaction has deleted and inserted again may be listed as removed from one node, and added to another.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from raftstorage.client.objects.records.index_state import INDEX_MODULE
from raftstorage.ops.browser.btrees import MAX_COUNTED_LEAVES, children_of, is_tree
from raftstorage.ops.browser.diff import MAX_CHANGES, Change, diff_records, diff_text
from raftstorage.ops.browser.source import NotFound, RecordReader, Revision, Source
from raftstorage.ops.browser.values import NOTHING, ComparisonTooLarge, format_value
from raftstorage.ops.inspection.pickle_reader import RecordSummary, Reference
from raftstorage.proto.tids import previous_tid

TOO_LARGE = "The changes are too large to compare."
UNREADABLE = "The changes are unknown, because a revision is unreadable"
#: A longer value is cut. Of a longer string, only the parts that differ are shown.
MAX_VALUE_CHARS = 200
#: Only this many records of a transaction are compared, because each costs two loads.
MAX_COMPARED_RECORDS = 5000
#: The number of objects whose revisions are requested together.
PREFETCHED_OBJECTS = 200


class _Comparison(NamedTuple):
    """The fields for the first record of a group, and the other nodes that were unlinked from the group."""

    fields: dict[str, Any]
    unlinked: Iterable[str] = ()


def list_nodes(view: RecordReader, references: Sequence[Reference]) -> list[Revision] | None:
    """Return the referenced nodes of a BTree and all nodes below them, or None if there are too many."""
    nodes: list[Revision] = []
    while references:
        if len(nodes) + len(references) > MAX_COUNTED_LEAVES:
            return None
        view.source.prefetch(references, view.at)
        level = [view.load_node(each) for each in references]
        nodes += level
        references = [child for node in level for child in children_of(node.record.state)]
    return nodes


def list_written_nodes(
    before: RecordReader, after: RecordReader, oids: Sequence[bytes], detached: Container[bytes] = ()
) -> tuple[list[Revision], list[Revision], bool]:
    """Return the old and new revisions of some nodes of a BTree, and whether the old are complete.

    The old include the nodes that were unlinked, unless there are too many. The new exclude the `detached` nodes.
    """
    olds = [found for oid in oids if (found := before.find(oid))]
    news = [found for oid in oids if oid not in detached and (found := after.find(oid))]
    written = {oid.hex() for oid in oids}
    kept = {child.oid for node in news for child in children_of(node.record.state)} | written
    unlinked = [child for node in olds for child in children_of(node.record.state) if child.oid not in kept]
    removed = list_nodes(before, unlinked)
    return olds + [each for each in removed or () if each.oid.hex() not in written], news, removed is not None


def add_changes(storage: Any, transaction: dict[str, Any]) -> None:
    """Add its changes to each record of a transaction that `inspection.show.describe` has returned.

    A record gets `changes`, `new` and `note`, or `part_of` if its changes are listed with another node of its
    BTree. Deletions, blobs and a collection's indexes get nothing. If there are too many records, the transaction
    gets a `note`, and only the first are compared. Its BTrees are then left out, because a key may have moved to
    a later record.
    """
    if transaction["status"] == "p":
        return
    source, tid = Source(storage), bytes.fromhex(transaction["tid"])
    before, after = RecordReader(source, previous_tid(tid)), RecordReader(source, tid)
    records = {each["oid"]: each for each in transaction["records"] if _is_comparable(each)}
    is_complete = len(records) <= MAX_COMPARED_RECORDS
    if not is_complete:
        transaction["note"] = (
            f"only the first {MAX_COMPARED_RECORDS:,} objects were compared, and no BTrees. "
            "`raftstorage browse` shows the changes of any object"
        )
    links: dict[str, set[str]] = {}  # see `_list_links`
    for oid in _prefetch(list(records)[:MAX_COMPARED_RECORDS], before, after):
        summaries = [found.record for view in (before, after) if (found := view.find(oid))]
        if not any(is_tree(each.class_name, each.state) for each in summaries):
            records[oid] |= _compare(before, after, [oid]).fields
        elif is_complete:
            links[oid] = _list_links(summaries, records, before)
    groups = list(_group_nodes(links))
    comparisons = {group[0]: _compare(before, after, group) for group in groups}
    # A transaction can change a node, and then unlink a whole subtree above it.
    owners = {oid: top for top, each in comparisons.items() for oid in each.unlinked}
    for top, *others in groups:
        records[top] |= {"part_of": owners[top]} if top in owners else comparisons[top].fields
        for oid in others:
            records[oid]["part_of"] = owners.get(top, top)


def _list_links(revisions: Sequence[RecordSummary], written: Container[str], before: RecordReader) -> set[str]:
    """Return the written nodes that are a node's children, or a new leaf that was split off from it."""
    found = {child.oid for each in revisions for child in children_of(each.state) if child.oid in written}
    match revisions[-1].state:
        case (tuple(), Reference(oid=following)) if following in written and not before.find(following):
            found.add(following)
    return found


def _is_comparable(record: dict[str, Any]) -> bool:
    return not (record.get("deleted") or "blob_size" in record or record["class"].startswith(f"{INDEX_MODULE}."))


def _prefetch(oids: Sequence[str], *views: RecordReader) -> Iterator[str]:
    for start in range(0, len(oids), PREFETCHED_OBJECTS):
        batch = oids[start : start + PREFETCHED_OBJECTS]
        for view in views:
            view.source.prefetch([Reference(oid, "") for oid in batch], view.at)
        yield from batch


def _group_nodes(links: dict[str, set[str]]) -> Iterator[list[str]]:
    """Yield each group of connected nodes. A group starts with a node that has no parent, if there is one."""
    neighbours = {oid: below & links.keys() for oid, below in links.items()}
    with_parent = set().union(*neighbours.values())
    for parent, below in links.items():
        for child in below & links.keys():
            neighbours[child].add(parent)
    seen: set[str] = set()
    for top in sorted(links, key=lambda oid: oid in with_parent):
        if top in seen:
            continue
        seen.add(top)
        group = [top]
        for oid in group:  # grows meanwhile
            group += sorted(neighbours[oid] - seen)
            seen |= neighbours[oid]
        yield group


def _list_detached(after: RecordReader, group: Sequence[str]) -> set[bytes]:
    """Return the nodes of a group that are no longer below its first node."""
    detached, attached = set(group[1:]), [group[0]]
    while attached and detached:
        node = after.find(attached.pop())
        children = {each.oid for each in children_of(node.record.state)} & detached if node else set()
        detached -= children
        attached += children
    return set(map(bytes.fromhex, detached))


def _compare(before: RecordReader, after: RecordReader, group: Sequence[str]) -> _Comparison:
    oids = [bytes.fromhex(each) for each in group]
    try:
        olds, news, is_complete = list_written_nodes(before, after, oids, _list_detached(after, group))
        if problem := next((each.record.problem for each in (*olds, *news) if each.record.problem), ""):
            return _Comparison({"note": f"{UNREADABLE}: {problem}"})
        changes = diff_records([each.record for each in olds], [each.record for each in news])
    except NotFound as error:
        return _Comparison({"note": str(error)})
    except ComparisonTooLarge:
        return _Comparison({"note": TOO_LARGE})
    fields: dict[str, Any] = {"changes": [_describe_change(each) for each in changes]}
    if not olds:
        fields["new"] = True
    if not is_complete or len(changes) == MAX_CHANGES:
        fields["note"] = "There are more changes than can be listed."
    return _Comparison(fields, {each.oid.hex() for each in olds}.difference(group))


def _describe_change(change: Change) -> dict[str, str | None]:
    old, new = change.old, change.new
    if isinstance(old, str) and isinstance(new, str) and max(len(old), len(new)) > MAX_VALUE_CHARS // 2:
        spans = diff_text(old, new)
        old = "".join(each.text for each in spans if each.kind != "new")
        new = "".join(each.text for each in spans if each.kind != "old")
    return {"path": change.step, "old": _format_side(old), "new": _format_side(new)}


def _format_side(value: Any) -> str | None:
    return None if value is NOTHING else format_value(value, MAX_VALUE_CHARS)
