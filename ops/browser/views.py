"""The browser's pages: objects, collections, blobs and references.

Blobs are served only as downloads, raster images or escaped text, never as content that a web browser could
execute.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

from flask import abort, redirect, render_template, request, send_file, url_for
from raftstorage.client.objects.change_feed import ReachabilityGraph
from raftstorage.ops.browser.btrees import Size, extract_contents, is_collection
from raftstorage.ops.browser.history import find_adjacent_changes, read_state
from raftstorage.ops.browser.listing import Listing, build_table, paginate_elements, paginate_tree
from raftstorage.ops.browser.parts import may_be_part
from raftstorage.ops.browser.render import format_label, format_timestamp, name_type
from raftstorage.ops.browser.search import CollectionSearcher, SearchRequest
from raftstorage.ops.browser.snapshot import Snapshot, locate_value
from raftstorage.ops.browser.source import BLOB_CLASS, ReferenceIndex, Revision, Source
from raftstorage.ops.browser.trails import TrailCheck, check_trail
from raftstorage.ops.browser.urls import (
    LIST_PAGE_SIZE,
    PAGE_SIZE,
    Location,
    location_url,
    pagination_urls,
    requested_location,
    requested_offset,
    resolve_until,
)
from raftstorage.ops.browser.values import (
    NOTHING,
    Element,
    class_name,
    escape_text,
    format_path,
    format_value,
    get_elements,
    to_python,
)
from raftstorage.ops.inspection.pickle_reader import Reference
from raftstorage.proto.tids import Z64, parse_oid, parse_tid, previous_tid

_TABS = (("object", "object"), ("history", "history"), ("references", "referred to by"))

#: The prefix of the URL parameters that hold a search condition for an attribute.
_CONDITION_PREFIX = "is_"

#: A page shows this many characters or bytes of a text.
_MAX_TEXT_CHARS = 200_000
#: Blobs up to this size are fetched automatically to show a preview.
_MAX_AUTO_FETCH_BYTES = 4 << 20
#: Magic numbers of image formats that cannot contain executable content.
_IMAGE_SIGNATURES = {b"\x89PNG\r\n\x1a\n": "image/png", b"\xff\xd8\xff": "image/jpeg", b"GIF8": "image/gif"}


def header_context(snapshot: Snapshot, location: Location, found: Revision | None, view: str) -> dict[str, Any]:
    """Return the template context for the header of an object's pages: breadcrumbs, class and tabs.

    `found` is None if the object does not exist at the requested time. The trail is checked at the location's
    time, or else in `snapshot`.
    """
    name = found.record.class_name if found else ""
    ancestors = [
        replace(location, crumbs=location.crumbs[:number]) for number in range(1, len(location.crumbs) + 1)
    ]
    return {
        "crumbs": [(way.crumbs[-1].step or way.crumbs[-1].name, location_url(way)) for way in ancestors],
        "trail": check_trail(Snapshot(snapshot.source, location.at or snapshot.at), location),
        "may_be_part": may_be_part(location, found),
        "class_name": name,
        "short_name": class_name(name) or "object",
        "oid": f"0x{int.from_bytes(location.oid):x}",
        "size": found.size if found and name != BLOB_CLASS else None,
        "at": format_timestamp(location.at) if location.at else None,
        "now": location_url(location.at_tid(None), view),
        "tabs": [(title, location_url(location, each), each == view) for each, title in _TABS],
    }


def check_reachable(reference_index: ReferenceIndex, location: Location, trail: TrailCheck) -> bool | None:
    """Return whether the root leads to the object now, or None if unknown. A past state needs no warning."""
    if location.oid == Z64 or location.at:
        return True
    if (graph := reference_index.graph_if_cheap()) is not None:
        return bool(graph.path_from_root(location.oid))
    return True if trail.is_intact and location.crumbs[0].oid == Z64 else None


def change_context(view: Snapshot, location: Location) -> dict[str, Any]:
    """Return the template context for the last change of an object or value, and the links to adjacent states."""
    last, following = find_adjacent_changes(view.source, location, view.at)
    has_earlier = last is not None and view.source.find_before(location.oid, last) is not None
    return {
        "changed": last and format_timestamp(last),
        "earlier": location_url(location.at_tid(previous_tid(last))) if last and has_earlier else "",
        "later": location_url(location.at_tid(following)) if following else "",
    }


class CollectionPages:
    def __init__(self, source: Source) -> None:
        self._source = source
        self._searcher = CollectionSearcher(source)

    def members(self, view: Snapshot, found: Revision, location: Location, header: dict[str, Any]) -> Any:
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
            conditions, filters.get("words", ""), request.args.get("by", ""), requested_offset(), LIST_PAGE_SIZE
        )
        answer = self._searcher.find(location.oid, view.at, wanted, view.referenced_labels)
        references = [Reference(oid.hex(), answer.of) for oid in answer.oids]
        view.source.prefetch(references, view.at)
        parts = [
            Element("[" if answer.key else "", view.member_key(each.oid, answer.key), each) for each in references
        ]
        listing = Listing(Size(answer.count, True), parts)
        rows, columns = build_table(view, location, listing, answer.key)
        here = partial(location_url, location, **filters)
        next_offset = wanted.offset + LIST_PAGE_SIZE
        return render_template(
            "collection.html",
            **header | {"short_name": f"Collection of {class_name(answer.of)}"},
            **change_context(view, location),
            answer=answer,
            wanted=wanted,
            rows=rows,
            columns=columns,
            sorted_by=lambda name: here(by=f"-{name}" if wanted.order_by == name else name),
            newer=here(by=wanted.order_by, first=max(0, wanted.offset - LIST_PAGE_SIZE)) if wanted.offset else "",
            older=here(by=wanted.order_by, first=next_offset) if next_offset < answer.count else "",
            query=request.args,
        )


def blob_context(source: Source, found: Revision) -> dict[str, Any]:
    """Return the template context for a blob. A large blob is fetched for a preview only on request."""
    oid, tid, size = found.oid.hex(), found.serial.hex(), source.blob_size(found.oid, found.serial)
    shown: dict[str, Any] = {"size": size, "download": url_for("blob", oid=oid, tid=tid)}
    shown["is_fetched"] = size is not None and (size <= _MAX_AUTO_FETCH_BYTES or "preview" in request.args)
    if size is not None and shown["is_fetched"]:
        with source.blob(found.oid, found.serial).open("rb") as file:
            begin = file.read(_MAX_TEXT_CHARS)
        if _image_type(begin):
            shown["picture"] = url_for("blob", oid=oid, tid=tid, view=1)
        elif b"\0" not in begin:
            shown["text"] = begin.decode(errors="backslashreplace")
            shown["omitted"] = size - len(begin)
    return shown


def _image_type(begin: bytes) -> str | None:
    """Return the MIME type of an image from its first bytes, or None if the format is not supported."""
    return next((name for sign, name in _IMAGE_SIGNATURES.items() if begin.startswith(sign)), None)


class ObjectPages:
    """Shows the contents of objects and blobs. Each public method is a Flask view."""

    def __init__(self, source: Source, reference_index: ReferenceIndex) -> None:
        self._source = source
        self._reference_index = reference_index
        self._collections = CollectionPages(source)

    def root(self) -> Any:
        return self.object("0")

    def object(self, oid: str) -> Any:
        location = requested_location(oid, self._source.storage)
        view = Snapshot(self._source, location.at or self._source.latest_tid())
        if view.at == Z64 and location.at is None and location.oid == Z64:
            return render_template("empty.html")
        if location.at:
            self._source.require_state(location.at)
        found = view.find(location.oid)
        if found is None:
            self._source.revisions(location.oid, 0, 1)  # raises NotFound if the object never existed
        value = read_state(self._source, location, view.at).value if location.element_path else None
        header = header_context(view, location, found, "object")
        if found is None or value is NOTHING:
            return render_template("gone.html", **header, what="item" if found else "object"), 404
        header["is_reachable"] = check_reachable(self._reference_index, location, header["trail"])
        if is_collection(found.record) and not location.element_path:
            return self._collections.members(view, found, location, header)
        return self._render_contents(view, found, location, value, header)

    def _render_contents(
        self, view: Snapshot, found: Revision, location: Location, value: Any, header: dict[str, Any]
    ) -> str:
        """Render an object, or else `value` if the location is inside the object."""
        begin, before, words = (request.args.get(name, "") for name in ("from", "before", "find"))
        listing = None
        if location.element_path:
            elements = get_elements(value)
        elif (tree := view.tree(found)) is not None:
            elements, listing = None, paginate_tree(tree, begin, before, words)
        else:
            elements, value = extract_contents(found.record).elements(), found.record.state
        if elements is not None:
            listing = paginate_elements(elements, begin, words)
        rows, columns = build_table(view, location, listing) if listing else ([], [])
        return render_template(
            "object.html",
            **header,
            **change_context(view, location),
            missing=_missing_item_context(location, listing),
            listing=listing,
            rows=rows,
            columns=columns,
            whole=None if listing else _scalar_context(value),
            value_type=name_type(value) if location.element_path else "",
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
            return redirect(url_for("transactions", until=resolve_until(self._source.storage, words).hex()))
        return redirect(url_for("object", oid=f"{int.from_bytes(oid):x}"))


def _missing_item_context(location: Location, listing: Listing | None) -> dict[str, str] | None:
    """Return the label and the history's URL of the key that the user has looked for in vain."""
    if listing is None or listing.missing is None:
        return None
    item = locate_value(location, (listing.missing,), is_in_tree=listing.is_sorted)
    return {"label": format_label(listing.missing), "history": location_url(item, "history")}


def _scalar_context(value: Any) -> dict[str, Any]:
    """Return the template context for a page that shows only a scalar. A long value takes several pages."""
    value, first = to_python(value), requested_offset()
    whole: Any
    if isinstance(value, bytes | bytearray):
        whole, unit = value, "bytes"
        text = repr(bytes(value[first : first + _MAX_TEXT_CHARS]))
    else:
        is_huge = isinstance(value, int) and format_value(value, _MAX_TEXT_CHARS).endswith("…")
        whole = (
            value if isinstance(value, str) else hex(value) if is_huge else format_value(value, _MAX_TEXT_CHARS)
        )
        unit = "characters"
        text = escape_text(whole[first : first + _MAX_TEXT_CHARS])
    end = min(len(whole), first + _MAX_TEXT_CHARS)
    return {
        "text": text,
        "range": f"{unit} {first + 1:,} to {end:,} of {len(whole):,}" if first or end < len(whole) else "",
        "earlier": max(0, first - _MAX_TEXT_CHARS) if first else None,
        "later": end if end < len(whole) else None,
    }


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
            **header_context(view, location, view.find(location.oid), "references"),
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
            path = view.path_between(location, holder, oid)
            owner = view.find(location.oid)
            if owner is not None and path is not None:
                name, way = class_name(owner.record.class_name), location.as_expression()
                step = format_path(path)
                found.append({"to": location_url(location), "way": way, "step": step, "class_name": name})
        return found
