"""The browser's pages: objects, collections, blobs, references, object histories and transactions.

Blobs are served only as downloads, raster images or escaped text, never as content that a web browser could
execute.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from flask import abort, redirect, render_template, request, send_file, url_for
from raftstorage.client.cluster.calls.times import resolve_point
from raftstorage.client.objects.change_feed import ReachabilityGraph
from raftstorage.ops.browser.btrees import MAX_COUNTED_LEAVES, Size, children_of, extract_contents, is_collection
from raftstorage.ops.browser.diff import NOTHING, Change, diff_records, diff_text
from raftstorage.ops.browser.listing import Listing, build_table, paginate_elements, paginate_tree
from raftstorage.ops.browser.render import RenderedValue, ValueRenderer, format_timestamp
from raftstorage.ops.browser.search import CollectionSearcher, SearchRequest
from raftstorage.ops.browser.snapshot import Snapshot, references_in
from raftstorage.ops.browser.source import NotFound, ReferenceIndex, Revision, Source
from raftstorage.ops.browser.urls import (
    PAGE_SIZE,
    Location,
    location_url,
    object_location,
    pagination_urls,
    requested_location,
    requested_offset,
)
from raftstorage.ops.browser.values import (
    ComparisonTooLarge,
    Element,
    class_name,
    format_value,
    get_attribute,
    get_elements,
    to_python,
)
from raftstorage.ops.inspection.log import decode_extension
from raftstorage.ops.inspection.pickle_reader import Reference
from raftstorage.proto.tids import MAX_TID, Z64, parse_oid, parse_tid, previous_tid

_TABS = (("object", "object"), ("history", "history"), ("references", "referred to by"))

#: The number of collection members or transactions on one page.
_LIST_PAGE_SIZE = 50
#: The prefix of the URL parameters that hold a search condition for an attribute.
_CONDITION_PREFIX = "is_"

BLOB_CLASS = "ZODB.blob.Blob"
#: Longer texts are truncated to this many characters.
_MAX_TEXT_CHARS = 200_000
#: Blobs up to this size are fetched automatically to show a preview.
_MAX_AUTO_FETCH_BYTES = 4 << 20
#: Magic numbers of image formats that cannot contain executable content.
_IMAGE_SIGNATURES = {b"\x89PNG\r\n\x1a\n": "image/png", b"\xff\xd8\xff": "image/jpeg", b"GIF8": "image/gif"}

#: The maximum number of changes shown for one object.
_MAX_SHOWN_CHANGES = 30
#: A changed string up to this length is shown in full instead of as a diff.
_MAX_SHORT_TEXT_CHARS = 40
#: The transaction page builds the reference index automatically for databases with up to this many objects. In a
#: larger database, the user must open a references page first.
_MAX_AUTO_SCAN_OBJECTS = 20_000


def header_context(location: Location, found: Revision | None, view: str) -> dict[str, Any]:
    """Return the template context for the header of an object's pages: breadcrumbs, class, last change and tabs.

    `found` is None if the object does not exist at the requested time.
    """
    name = found.record.class_name if found else ""
    ancestors = [
        replace(location, crumbs=location.crumbs[:number]) for number in range(1, len(location.crumbs) + 1)
    ]
    return {
        "crumbs": [(way.crumbs[-1].step or way.crumbs[-1].name, location_url(way)) for way in ancestors],
        "class_name": name,
        "short_name": class_name(name) or "object",
        "oid": f"0x{int.from_bytes(location.oid):x}",
        "size": found.size if found else None,
        "changed": format_timestamp(found.serial) if found else None,
        "at": format_timestamp(location.at) if location.at else None,
        "now": location_url(location.at_tid(None), view),
        "tabs": [(title, location_url(location, each), each == view) for each, title in _TABS],
    }


def adjacent_revision_urls(source: Source, location: Location, found: Revision) -> dict[str, str]:
    """Return the URLs of the object's previous and next revisions."""
    is_first = source.find_before(location.oid, found.serial) is None
    return {
        "earlier": "" if is_first else location_url(location.at_tid(previous_tid(found.serial))),
        "later": location_url(location.at_tid(found.next)) if found.next else "",
    }


class CollectionPages:
    def __init__(self, source: Source) -> None:
        self._source = source
        self._searcher = CollectionSearcher(source)

    def members(self, view: Snapshot, found: Revision, location: Location) -> Any:
        filters = {
            name: words
            for name, words in request.args.items()
            if name.startswith((_CONDITION_PREFIX, "words")) and words
        }
        conditions = {
            name.removeprefix(_CONDITION_PREFIX): words
            for name, words in filters.items()
            if name.startswith(_CONDITION_PREFIX)
        }
        wanted = SearchRequest(
            conditions, filters.get("words", ""), request.args.get("by", ""), requested_offset(), _LIST_PAGE_SIZE
        )
        answer = self._searcher.find(location.oid, view.at, wanted, view.referenced_labels)
        references = [Reference(oid.hex(), answer.of) for oid in answer.oids]
        view.source.prefetch(references, view.at)
        parts = [
            Element("[" if answer.key else "", view.member_key(each.oid, answer.key), each) for each in references
        ]
        listing = Listing(Size(answer.count, True), parts, positions=[(number,) for number in range(len(parts))])
        rows, columns = build_table(view, location, listing, answer.key)
        here = partial(location_url, location, **filters)
        next_offset = wanted.offset + _LIST_PAGE_SIZE
        return render_template(
            "collection.html",
            **header_context(location, found, "object") | {"short_name": f"Collection of {class_name(answer.of)}"},
            **adjacent_revision_urls(self._source, location, found),
            answer=answer,
            wanted=wanted,
            rows=rows,
            columns=columns,
            sorted_by=lambda name: here(by=f"-{name}" if wanted.order_by == name else name),
            newer=here(by=wanted.order_by, first=max(0, wanted.offset - _LIST_PAGE_SIZE)) if wanted.offset else "",
            older=here(by=wanted.order_by, first=next_offset) if next_offset < answer.count else "",
            query=request.args,
        )


def blob_context(source: Source, found: Revision) -> dict[str, Any]:
    """Return the template context for a blob. For a small blob, it includes an image or text preview."""
    oid, tid, size = found.oid.hex(), found.serial.hex(), source.blob_size(found.oid, found.serial)
    shown: dict[str, Any] = {"size": size, "download": url_for("blob", oid=oid, tid=tid)}
    if size is not None and size <= _MAX_AUTO_FETCH_BYTES:
        with source.blob(found.oid, found.serial).open("rb") as file:
            begin = file.read(_MAX_TEXT_CHARS)
        if _image_type(begin):
            shown["picture"] = url_for("blob", oid=oid, tid=tid, view=1)
        elif b"\0" not in begin:
            shown["text"] = begin.decode(errors="replace")
    return shown


def _image_type(begin: bytes) -> str | None:
    """Return the MIME type of an image from its first bytes, or None if the format is not supported."""
    return next((name for sign, name in _IMAGE_SIGNATURES.items() if begin.startswith(sign)), None)


class ObjectPages:
    """Shows the contents of objects and blobs. Each public method is a Flask view."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._collections = CollectionPages(source)

    def root(self) -> Any:
        return self.object("0")

    def object(self, oid: str) -> Any:
        location = requested_location(oid, self._source.storage)
        view = Snapshot(self._source, location.at or self._source.latest_tid())
        found = view.find(location.oid)
        if found is None:
            self._source.revisions(location.oid, 0, 1)  # raises NotFound if the object never existed
            return render_template("gone.html", **header_context(location, None, "object")), 404
        if is_collection(found.record) and not location.element_path:
            return self._collections.members(view, found, location)
        value, listing = self._resolve_value(view, found, location)
        rows, columns = build_table(view, location, listing) if listing else ([], [])
        return render_template(
            "object.html",
            **header_context(location, found, "object"),
            **adjacent_revision_urls(self._source, location, found),
            listing=listing,
            rows=rows,
            columns=columns,
            whole=None if listing else _format_scalar(value),
            problem=found.record.problem,
            blob=blob_context(self._source, found) if found.record.class_name == BLOB_CLASS else None,
            address=lambda **query: location_url(location, **query),
            query=request.args,
        )

    def blob(self, oid: str, tid: str) -> Any:
        """Serve a blob as a download. An image can also be served inline, with the `view` parameter."""
        path = self._source.blob(parse_oid(oid), parse_tid(tid))
        with path.open("rb") as file:
            kind = _image_type(file.read(16))
        is_shown = "view" in request.args
        if is_shown and kind is None:
            abort(404)
        return send_file(
            path.resolve(),
            mimetype=kind if is_shown else "application/octet-stream",
            as_attachment=not is_shown,
            download_name=f"blob-{parse_oid(oid).hex()}",
        )

    def go(self) -> Any:
        """Redirect to the page for the oid, tid or time that the user typed in the navigation bar."""
        words = request.args.get("to", "").strip()
        try:
            tid = parse_tid(words)
        except ValueError:
            tid = None
        if tid is not None and self._source.has_transaction(tid):
            return redirect(url_for("transaction", tid=tid.hex()))
        try:
            oid = parse_oid(words)
        except ValueError:
            return redirect(url_for("transactions", until=resolve_point(self._source.storage, words).hex()))
        return redirect(url_for("object", oid=f"{int.from_bytes(oid):x}"))

    def _resolve_value(self, view: Snapshot, found: Revision, location: Location) -> tuple[Any, Listing | None]:
        """Return the value at `location`, and a listing of its elements (None for a scalar).

        Raises NotFound if the value no longer exists.
        """
        begin, before, words = (request.args.get(name, "") for name in ("from", "before", "find"))
        tree, numbers, value = view.tree(found), location.element_path, found.record.state
        if tree is None:
            inside = extract_contents(found.record).elements()
        elif not numbers:
            return value, paginate_tree(tree, begin, before, words)
        else:
            item = next(tree.items(numbers), None)
            if item is None:
                raise NotFound("this item no longer exists")
            value, numbers = item.value, numbers[len(item.position) :]
            inside = get_elements(value)
        for number in numbers:
            if inside is None or number >= len(inside):
                raise NotFound("this value no longer exists")
            value = inside[number].value
            inside = get_elements(value)
        return value, None if inside is None else paginate_elements(inside, begin, words)


def _format_scalar(value: Any) -> str:
    """Format a scalar value for a page that shows only this value."""
    value = to_python(value)
    return value[:_MAX_TEXT_CHARS] if isinstance(value, str) else format_value(value, _MAX_TEXT_CHARS)


class ReferencePages:
    """Shows which objects refer to an object. Each public method is a Flask view."""

    def __init__(self, source: Source, reference_index: ReferenceIndex) -> None:
        self._source, self._reference_index = source, reference_index

    def references(self, oid: str) -> Any:
        """List the objects that currently refer to `oid`, each with its path from the root."""
        location = requested_location(oid, self._source.storage).containing_object().at_tid(None)
        graph = self._reference_index.graph()
        view = Snapshot(self._source, self._source.latest_tid())
        holders = [] if graph is None else graph.referrers(location.oid)[requested_offset() :]
        shown = [] if graph is None else self._describe_referrers(view, graph, location.oid, holders[:PAGE_SIZE])
        return render_template(
            "references.html",
            **header_context(location, view.find(location.oid), "references"),
            holders=shown,
            is_read=graph is not None,
            loads=self._reference_index.loads,
            **pagination_urls(len(holders), "references", oid=oid, way=list(map(str, location.crumbs))),
        )

    @staticmethod
    def _describe_referrers(
        view: Snapshot, graph: ReachabilityGraph, oid: bytes, holders: list[bytes]
    ) -> list[dict[str, str]]:
        """Return the template context for each referrer. Links between the nodes of one BTree are omitted."""
        found = []
        for holder in holders:
            location = view.locate(graph, holder)
            step = view.step_between(location, holder, oid)
            owner = view.find(location.oid)
            if owner is not None and step is not None:
                name, way = class_name(owner.record.class_name), location.as_expression()
                found.append({"to": location_url(location), "way": way, "step": step, "class_name": name})
        return found


@dataclass(slots=True)
class RenderedChange:
    """A change that is ready for display. For a text diff, `pieces` is set instead of `old` and `new`."""

    step: str
    old: RenderedValue | None
    new: RenderedValue | None
    pieces: Sequence[Any] = ()


class HistoryPages:
    """Shows object histories, the transaction log and single transactions. Each public method is a Flask view."""

    def __init__(self, source: Source, reference_index: ReferenceIndex) -> None:
        self._source, self._reference_index = source, reference_index

    def history(self, oid: str) -> Any:
        location = requested_location(oid, self._source.storage).containing_object()
        view = Snapshot(self._source, self._source.latest_tid())
        found = view.find(location.oid)
        oids = _component_oids(view, found) if found else [location.oid]
        first = requested_offset()
        revisions: dict[bytes, tuple[Any, list[bytes]]] = {}
        for each in oids or [location.oid]:
            for revision in self._source.revisions(each, 0, first + PAGE_SIZE + 1):
                revisions.setdefault(revision.tid, (revision, []))[1].append(each)
        shown = [revisions[tid] for tid in sorted(revisions, reverse=True)[first : first + PAGE_SIZE + 1]]
        return render_template(
            "history.html",
            **header_context(location, found, "history"),
            is_large=not oids,
            revisions=[
                _transaction_context(revision)
                | self._changes_context(changed, revision.tid, location.at_tid(revision.tid))
                | {"then": location_url(location.at_tid(revision.tid))}
                for revision, changed in shown[:PAGE_SIZE]
            ],
            **pagination_urls(len(shown), "history", oid=oid, way=list(map(str, location.crumbs))),
        )

    def transactions(self) -> Any:
        until, user = (request.args.get(name, "").strip() for name in ("until", "user"))
        found = self._source.transactions(
            resolve_point(self._source.storage, until) if until else MAX_TID, _LIST_PAGE_SIZE + 1, user
        )
        return render_template(
            "transactions.html",
            transactions=[_transaction_context(each) for each in found[:_LIST_PAGE_SIZE]],
            until=until,
            user=user,
            older=url_for("transactions", until=found[_LIST_PAGE_SIZE].tid.hex(), user=user)
            if len(found) > _LIST_PAGE_SIZE
            else "",
        )

    def transaction(self, tid: str) -> Any:
        found, records = self._source.transaction(parse_tid(tid), requested_offset(), PAGE_SIZE + 1)
        is_small = len(self._source.storage) <= _MAX_AUTO_SCAN_OBJECTS
        graph = self._reference_index.graph() if is_small else self._reference_index.graph_if_built()
        objects: dict[bytes, tuple[Location, list[bytes]]] = {}  # BTree nodes are grouped under their tree
        view = Snapshot(self._source, self._source.latest_tid())  # the graph reflects the latest transaction
        for record in records[:PAGE_SIZE]:
            location = object_location(record.oid) if graph is None else view.locate(graph, record.oid)
            objects.setdefault(location.oid, (location, []))[1].append(record.oid)
        return render_template(
            "transaction.html",
            transaction=_transaction_context(found),
            then=location_url(object_location(Z64, at=found.tid)),
            extension=decode_extension(found.extension_bytes) if found.extension_bytes else None,
            objects=[
                self._changes_context(oids, found.tid, place)
                | {"to": location_url(place), "way": place.as_expression(), "oid": place.crumbs[-1].name}
                for place, oids in ((place.at_tid(found.tid), oids) for place, oids in objects.values())
            ],
            **pagination_urls(len(records), "transaction", tid=tid),
        )

    def _changes_context(self, oids: Sequence[bytes], tid: bytes, location: Location) -> dict[str, Any]:
        """Return the template context for the changes that transaction `tid` made to an object.

        `oids` holds the object's own oid or, for a BTree, the oids of its changed nodes.
        """
        olds = [self._source.find_before(oid, tid) for oid in oids]
        news = [self._source.find(oid, tid) for oid in oids]
        view = Snapshot(self._source, tid)
        whole = view.find(location.oid) or self._source.find_before(location.oid, tid)
        context: dict[str, Any] = {
            "short_name": class_name(whole.record.class_name) if whole else "object",
            "is_new": not any(olds),
            "is_gone": not any(news),
            "changes": (),
            "left": 0,
        }
        try:
            changes = diff_records(
                [each.record if each else None for each in olds], [each.record if each else None for each in news]
            )
        except ComparisonTooLarge:
            return context | {"problem": "The changes are too large to compare."}
        renderer = view.renderer(location)
        shown = [_render_change(change, renderer) for change in changes[:_MAX_SHOWN_CHANGES]]
        return context | {"changes": shown, "left": len(changes) - len(shown)}


def _render_change(change: Change, renderer: ValueRenderer) -> RenderedChange:
    old, new = to_python(change.old), to_python(change.new)
    if (
        isinstance(old, str)
        and isinstance(new, str)
        and (max(len(old), len(new)) > _MAX_SHORT_TEXT_CHARS or "\n" in old + new)
    ):
        return RenderedChange(change.step, None, None, diff_text(old, new))
    before, now = (None if each is NOTHING else renderer.render(each, change.step) for each in (old, new))
    return RenderedChange(change.step, before, now)


def _transaction_context(transaction: Any) -> dict[str, Any]:
    """Return the template context for the metadata of a transaction or revision."""
    return {
        "tid": transaction.tid.hex(),
        "moment": format_timestamp(transaction.tid),
        "user": transaction.user.decode(errors="replace"),
        "description": transaction.description.decode(errors="replace"),
    }


def _component_oids(view: Snapshot, found: Revision) -> list[bytes]:
    """Return the oids of the records that make up an object.

    These are the object itself, all nodes of a BTree, or the nodes of a collection's member trees. The result is
    empty if there are too many.
    """
    if is_collection(found.record):
        trees = references_in(get_attribute(found.record.state, "_members"))
        return [
            oid for tree in trees if (members := view.find(tree.oid)) for oid in _component_oids(view, members)
        ]
    oids, children = [found.oid], [*children_of(found.record.state)]
    while children:
        if len(oids) + len(children) > MAX_COUNTED_LEAVES:
            return []
        view.source.prefetch(children, view.at)
        oids += (bytes.fromhex(child.oid) for child in children)
        below = [view.find(child.oid) for child in children]
        children = [each for child in below if child for each in children_of(child.record.state)]
    return oids
