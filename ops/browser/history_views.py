"""The browser's pages of histories and transactions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any

from flask import render_template, request, url_for
from raftstorage.client.cluster.calls.times import resolve_point
from raftstorage.ops.browser.btrees import is_tree
from raftstorage.ops.browser.diff import MAX_CHANGES, Change, diff_text
from raftstorage.ops.browser.history import Difference, History, compare, mark_lone_node
from raftstorage.ops.browser.render import RenderedValue, format_timestamp
from raftstorage.ops.browser.snapshot import Snapshot
from raftstorage.ops.browser.source import ReferenceIndex, Source
from raftstorage.ops.browser.urls import (
    LIST_PAGE_SIZE,
    PAGE_SIZE,
    Location,
    location_url,
    object_location,
    pagination_urls,
    requested_location,
    requested_offset,
)
from raftstorage.ops.browser.values import NOTHING, class_name, escape_text, to_python
from raftstorage.ops.browser.views import header_context
from raftstorage.ops.inspection.log import decode_extension
from raftstorage.ops.inspection.packs import is_packed
from raftstorage.proto.tids import MAX_TID, Z64, parse_tid, previous_tid

#: The maximum number of changes shown for one object.
_MAX_SHOWN_CHANGES = 30
#: A changed string up to this length is shown in full instead of as a diff.
_MAX_SHORT_TEXT_CHARS = 40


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
        location = requested_location(oid, self._source.storage)
        view = Snapshot(self._source, self._source.latest_tid())
        until = parse_tid(request.args["until"]) if "until" in request.args else view.at
        if until < view.at:
            self._source.require_state(until)
        history = History(self._source, location, until)
        revisions = [
            _transaction_context(transaction)
            | self._changes_context(difference, transaction.tid, location)
            | {"then": "" if is_packed(transaction) else location_url(location.at_tid(transaction.tid))}
            for transaction, difference in islice(history, PAGE_SIZE)
        ]
        rest = history.unexamined
        return render_template(
            "history.html",
            **header_context(location, view.find(location.oid), "history"),
            history=history,
            revisions=revisions,
            newer=location_url(location, "history") if "until" in request.args else "",
            older=location_url(location, "history", until=rest.hex()) if rest else "",
        )

    def transactions(self) -> Any:
        until, user = (request.args.get(name, "").strip() for name in ("until", "user"))
        found = self._source.transactions(
            resolve_point(self._source.storage, until) if until else MAX_TID, LIST_PAGE_SIZE + 1, user
        )
        return render_template(
            "transactions.html",
            transactions=[_transaction_context(each) for each in found[:LIST_PAGE_SIZE]],
            until=until,
            user=user,
            older=url_for("transactions", until=found[LIST_PAGE_SIZE].tid.hex(), user=user)
            if len(found) > LIST_PAGE_SIZE
            else "",
        )

    def transaction(self, tid: str) -> Any:
        found, records = self._source.transaction(parse_tid(tid), requested_offset(), PAGE_SIZE + 1)
        graph = self._reference_index.graph_if_cheap()
        objects: dict[bytes, tuple[Location, list[bytes]]] = {}  # BTree nodes are grouped under their tree
        view = Snapshot(self._source, self._source.latest_tid())  # the graph reflects the latest transaction
        for record in records[:PAGE_SIZE]:
            location = object_location(record.oid) if graph is None else view.locate(graph, record.oid)
            objects.setdefault(location.oid, (location, []))[1].append(record.oid)
        return render_template(
            "transaction.html",
            transaction=_transaction_context(found),
            then="" if is_packed(found) else location_url(object_location(Z64, at=found.tid)),
            is_packed=is_packed(found),
            extension=decode_extension(found.extension_bytes) if found.extension_bytes else None,
            objects=[self._object_context(found, location, oids) for location, oids in objects.values()],
            **pagination_urls(len(records), "transaction", tid=tid),
        )

    def _object_context(self, transaction: Any, location: Location, oids: Sequence[bytes]) -> dict[str, Any]:
        """Return the template context for an object that a transaction wrote. `oids` are its written records."""
        tid = transaction.tid
        found = self._source.find(location.oid, tid) or self._source.find_before(location.oid, tid)
        difference = compare(self._source, location, transaction, oids)
        is_located = location.crumbs[0].oid == Z64 or len(location.crumbs) > 1
        if found and not is_located and is_tree(found.record.class_name, found.record.state):
            difference = mark_lone_node(difference)
        return self._changes_context(difference, tid, location) | {
            "short_name": class_name(found.record.class_name) if found else "object",
            "to": location_url(location if is_packed(transaction) else location.at_tid(tid)),
            "way": location.as_expression(),
            "oid": location.crumbs[-1].name,
        }

    def _changes_context(self, difference: Difference, tid: bytes, location: Location) -> dict[str, Any]:
        """Return the template context for the changes that transaction `tid` made at `location`."""
        changes = difference.changes
        return {
            "difference": difference,
            "changes": [self._render_change(each, tid, location) for each in changes[:_MAX_SHOWN_CHANGES]],
            "left": max(0, len(changes) - _MAX_SHOWN_CHANGES),
            "may_have_more": len(changes) >= MAX_CHANGES,
        }

    def _render_change(self, change: Change, tid: bytes, location: Location) -> RenderedChange:
        old, new = to_python(change.old), to_python(change.new)
        are_texts = isinstance(old, str) and isinstance(new, str)
        if are_texts and (max(len(old), len(new)) > _MAX_SHORT_TEXT_CHARS or "\n" in old + new):
            spans = [span._replace(text=escape_text(span.text)) for span in diff_text(old, new)]
            return RenderedChange(change.step, None, None, spans)
        before = self._render_value(old, change.step, location.at_tid(previous_tid(tid)))
        return RenderedChange(change.step, before, self._render_value(new, change.step, location.at_tid(tid)))

    def _render_value(self, value: Any, step: str, location: Location) -> RenderedValue | None:
        if value is NOTHING or location.at is None:
            return None
        return Snapshot(self._source, location.at).renderer(location).render(value, step, location_url(location))


def _transaction_context(transaction: Any) -> dict[str, Any]:
    """Return the template context for the metadata of a transaction or revision."""
    return {
        "tid": transaction.tid.hex(),
        "moment": format_timestamp(transaction.tid),
        "user": transaction.user.decode(errors="replace"),
        "description": transaction.description.decode(errors="replace"),
    }
