"""Finds what a transaction has changed from the records that it wrote. This does not need Flask.

A BTree moves a key to another node only if it also writes their parent. Written nodes that are parent and child,
before or after the transaction, are therefore compared together, and a moved key is no change. A key that the
transaction has deleted and inserted again may be listed as removed from one node, and added to another.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from raftstorage.client.objects.records.index_state import INDEX_MODULE
from raftstorage.ops.browser.btrees import MAX_COUNTED_LEAVES, children_of, is_tree
from raftstorage.ops.browser.diff import MAX_CHANGES, Change, diff_records, diff_text
from raftstorage.ops.browser.source import NotFound, RecordReader, Revision, Source
from raftstorage.ops.browser.values import NOTHING, ComparisonTooLarge, format_value
from raftstorage.ops.inspection.pickle_reader import RecordSummary, Reference, summarize
from raftstorage.proto.tids import previous_tid

TOO_LARGE = "The changes are too large to compare."
UNREADABLE = "The changes are unknown, because a revision is unreadable"
UNLISTED_NODES = "More of a BTree was removed than can be compared, so these changes may be incomplete or wrong."
#: A longer value is cut. Of a longer string, only the parts that differ are shown.
MAX_VALUE_CHARS = 200
#: Only this many records of a transaction are compared, because each costs two loads.
MAX_COMPARED_RECORDS = 5000
#: The number of objects whose revisions are requested together.
PREFETCHED_OBJECTS = 200


class Group(NamedTuple):
    """Written records that are compared together: connected nodes of a BTree, or one other object.

    Attributes:
        oids: The records, as hexadecimal oids. The first has no parent among them.
        unlinked: Other written nodes, which were below these and have left the tree.
        is_certain: False if the transaction has unlinked more nodes than can be listed. This group may be among
            those nodes, or may lack them.
    """

    oids: Sequence[str]
    unlinked: Sequence[str] = ()
    is_certain: bool = True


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


def list_group_revisions(
    before: RecordReader, after: RecordReader, group: Sequence[str]
) -> tuple[list[Revision], list[Revision], bool]:
    """Return the old and new revisions of a group's records, and whether the old are complete.

    The old include the nodes that were unlinked, unless there are too many. The new exclude them.
    """
    detached = _list_detached(after, group)
    olds = [found for oid in group if (found := before.find(oid))]
    news = [found for oid in group if oid not in detached and (found := after.find(oid))]
    written = set(group)
    kept = {child.oid for node in news for child in children_of(node.record.state)} | written
    unlinked = [child for node in olds for child in children_of(node.record.state) if child.oid not in kept]
    removed = list_nodes(before, unlinked)
    return olds + [each for each in removed or () if each.oid.hex() not in written], news, removed is not None


def find_plain_objects(transaction: Any) -> set[str]:
    """Return the oids of the records that are certainly no BTree nodes. This loads no object.

    Only its old revision can show that a record without a state belongs to an emptied subclass of a BTree.
    """
    summaries = ((each.oid, summarize(each.data)) for each in transaction if each.data)
    return {
        oid.hex()
        for oid, record in summaries
        if record.state is not None and not is_tree(record.class_name, record.state)
    }


def group_records(
    before: RecordReader, after: RecordReader, oids: Sequence[str], plain: Container[str] = ()
) -> list[Group]:
    """Divide all the records that a transaction has written into groups, in the transaction's order.

    The objects in `plain` are known to be no BTree nodes, and are not loaded.
    """
    written = set(oids)
    links = {}
    for oid in _prefetch([each for each in oids if each not in plain], before, after):
        if is_tree_node(oid, before, after):
            links[oid] = _list_links(_summarize(oid, before, after), written, before)
    connected = {nodes[0]: nodes for nodes in _group_nodes(links)}
    owners: dict[str, str] = {}  # a transaction can change a node, and then unlink a whole subtree above it
    is_certain = True
    for top, nodes in connected.items():
        with suppress(NotFound):  # the group's comparison reports the missing node
            olds, _, is_complete = list_group_revisions(before, after, nodes)
            owners |= dict.fromkeys({each.oid.hex() for each in olds}.difference(nodes), top)
            is_certain &= is_complete
    unlinked: defaultdict[str, list[str]] = defaultdict(list)
    for top in [each for each in connected if each in owners]:
        unlinked[owners[top]] += connected.pop(top)
    return [
        Group(connected[oid], unlinked[oid], is_certain) if oid in connected else Group([oid])
        for oid in oids
        if oid in connected or oid not in links
    ]


def _summarize(oid: str, *views: RecordReader) -> list[RecordSummary]:
    return [found.record for view in views if (found := view.find(oid))]


def is_tree_node(oid: str, *views: RecordReader) -> bool:
    return any(is_tree(each.class_name, each.state) for each in _summarize(oid, *views))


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
    if len(records) <= MAX_COMPARED_RECORDS:
        groups: Iterable[Group] = group_records(before, after, list(records))
    else:
        transaction["note"] = (
            f"only the first {MAX_COMPARED_RECORDS:,} objects were compared, and no BTrees. "
            "`raftstorage browse` shows the changes of any object"
        )
        first = _prefetch(list(records)[:MAX_COMPARED_RECORDS], before, after)
        groups = (Group([oid]) for oid in first if not is_tree_node(oid, before, after))
    for group in groups:
        top, *others = group.oids
        records[top] |= _compare(before, after, group)
        for oid in (*others, *group.unlinked):
            records[oid]["part_of"] = top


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


def _list_detached(after: RecordReader, group: Sequence[str]) -> set[str]:
    """Return the nodes of a group that are no longer below its first node."""
    detached, attached = set(group[1:]), [group[0]]
    while attached and detached:
        node = after.find(attached.pop())
        children = {each.oid for each in children_of(node.record.state)} & detached if node else set()
        detached -= children
        attached += children
    return detached


def _compare(before: RecordReader, after: RecordReader, group: Group) -> dict[str, Any]:
    """Return the fields for the group's first record."""
    try:
        olds, news, _ = list_group_revisions(before, after, group.oids)
        if problem := next((each.record.problem for each in (*olds, *news) if each.record.problem), ""):
            return {"note": f"{UNREADABLE}: {problem}"}
        changes = diff_records([each.record for each in olds], [each.record for each in news])
    except NotFound as error:
        return {"note": str(error)}
    except ComparisonTooLarge:
        return {"note": TOO_LARGE}
    fields: dict[str, Any] = {"changes": [_describe_change(each) for each in changes]}
    if not olds:
        fields["new"] = True
    if not group.is_certain:
        fields["note"] = UNLISTED_NODES
    elif len(changes) == MAX_CHANGES:
        fields["note"] = "There are more changes than can be listed."
    return fields


def _describe_change(change: Change) -> dict[str, str | None]:
    old, new = change.old, change.new
    if isinstance(old, str) and isinstance(new, str) and max(len(old), len(new)) > MAX_VALUE_CHARS // 2:
        spans = diff_text(old, new)
        old = "".join(each.text for each in spans if each.kind != "new")
        new = "".join(each.text for each in spans if each.kind != "old")
    return {"path": change.step, "old": _format_side(old), "new": _format_side(new)}


def _format_side(value: Any) -> str | None:
    return None if value is NOTHING else format_value(value, MAX_VALUE_CHARS)
