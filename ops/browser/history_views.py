"""The browser's pages of histories and transactions."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any

from flask import render_template, request, url_for
from raftstorage.ops.browser.changes import (
    MAX_COMPARED_RECORDS,
    Group,
    find_plain_objects,
    group_records,
    is_tree_node,
)
from raftstorage.ops.browser.diff import MAX_CHANGES, Change, diff_text
from raftstorage.ops.browser.history import Difference, History, compare
from raftstorage.ops.browser.render import RenderedValue, ValueRenderer, format_timestamp
from raftstorage.ops.browser.snapshot import Snapshot
from raftstorage.ops.browser.source import ReferenceIndex, Source
from raftstorage.ops.browser.trails import check_trail
from raftstorage.ops.browser.urls import (
    LIST_PAGE_SIZE,
    PAGE_SIZE,
    Location,
    location_url,
    object_location,
    pagination_urls,
    requested_location,
    requested_offset,
    resolve_until,
)
from raftstorage.ops.browser.values import NOTHING, class_name, escape_text, look_alike, to_python
from raftstorage.ops.browser.views import check_reachable, header_context
from raftstorage.ops.inspection.log import decode_extension
from raftstorage.ops.inspection.packs import is_packed
from raftstorage.ops.inspection.pickle_reader import Reference
from raftstorage.proto.tids import MAX_TID, Z64, parse_tid, previous_tid

#: The maximum number of changes shown for one object, at first and on each page that continues its changes.
_MAX_SHOWN_CHANGES, _MAX_CONTINUED_CHANGES = 30, 500
_UNGROUPED_NODE = "The transaction is too large to compare this node with the rest of its BTree."
#: A changed string up to this length is shown in full instead of as a diff.
_MAX_SHORT_TEXT_CHARS = 40


@dataclass(slots=True)
class RenderedChange:
    """A change that is ready for display. For a text diff, `pieces` is set instead of `old` and `new`.

    `old_url` and `new_url` lead to the complete texts, if the pieces are cut.
    """

    step: str
    old: RenderedValue | None
    new: RenderedValue | None
    pieces: Sequence[Any] = ()
    old_url: str = ""
    new_url: str = ""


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
            | self._changes_context(
                difference,
                transaction.tid,
                location,
                partial(location_url, location, "history", until=transaction.tid.hex()),
            )
            | {"then": "" if is_packed(transaction) else location_url(location.at_tid(transaction.tid))}
            for transaction, difference in islice(history, 1 if requested_offset("skip") else PAGE_SIZE)
        ]
        rest = history.unexamined
        header = header_context(view, location, view.find(location.oid), "history")
        return render_template(
            "history.html",
            **header,
            is_reachable=check_reachable(self._reference_index, location, header["trail"]),
            history=history,
            revisions=revisions,
            newer=location_url(location, "history") if "until" in request.args else "",
            older=location_url(location, "history", until=rest.hex()) if rest else "",
        )

    def transactions(self) -> Any:
        until, user = (request.args.get(name, "").strip() for name in ("until", "user"))
        found = self._source.transactions(
            resolve_until(self._source.storage, until) if until else MAX_TID, LIST_PAGE_SIZE + 1, user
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
        found = self._source.get_transaction(parse_tid(tid))
        groups, is_grouped = self._list_groups(found, requested_offset(), PAGE_SIZE + 1)
        graph = self._reference_index.graph_if_cheap()
        objects: dict[bytes, tuple[Location, list[Group]]] = {}  # BTree nodes are listed under their tree
        view = Snapshot(self._source, self._source.latest_tid())  # the graph reflects the latest transaction
        for group in groups[:PAGE_SIZE]:
            oid = bytes.fromhex(group.oids[0])
            location = object_location(oid) if graph is None else view.locate(graph, oid)
            objects.setdefault(location.oid, (location, []))[1].append(group)
        only = request.args.get("only")  # the written record whose object's changes this page continues
        sections = [
            self._object_context(found, location, its_groups, is_grouped=is_grouped)
            for location, its_groups in objects.values()
            if not only or any(only in each.oids for each in its_groups)
        ]
        return render_template(
            "transaction.html",
            transaction=_transaction_context(found),
            then="" if is_packed(found) else location_url(object_location(Z64, at=found.tid)),
            is_packed=is_packed(found),
            extension=decode_extension(found.extension_bytes) if found.extension_bytes else None,
            objects=sections,
            has_paths=graph is not None,
            whole=url_for("transaction", tid=tid, first=requested_offset()) if only else "",
            **pagination_urls(len(groups), "transaction", tid=tid),
        )

    def _list_groups(self, transaction: Any, first: int, count: int) -> tuple[Sequence[Group], bool]:
        """Return some groups of written records, and True. If they cannot be grouped, return single records."""
        oids = self._source.list_written(transaction, 0, MAX_COMPARED_RECORDS + 1)
        if len(oids) > MAX_COMPARED_RECORDS or is_packed(transaction):
            return [Group([oid]) for oid in self._source.list_written(transaction, first, count)], False
        before, after = (Snapshot(self._source, at) for at in (previous_tid(transaction.tid), transaction.tid))
        groups = group_records(before, after, oids, find_plain_objects(transaction))
        return groups[first : first + count], True

    def _object_context(
        self, transaction: Any, now: Location, groups: Sequence[Group], *, is_grouped: bool
    ) -> dict[str, Any]:
        """Return the template context for an object that a transaction wrote. `now` is its current location."""
        tid = transaction.tid
        view = Snapshot(self._source, tid)
        location = now if check_trail(view, now).is_intact else object_location(now.oid)
        found = view.find(now.oid) or self._source.find_before(now.oid, tid)
        is_located = now.crumbs[0].oid == Z64 or len(now.crumbs) > 1
        if is_grouped:
            difference = compare(self._source, location, transaction, groups)
        elif is_located or is_packed(transaction) or not is_tree_node(now.oid.hex(), view):
            difference = compare(self._source, location, transaction)
        else:
            difference = Difference(note=_UNGROUPED_NODE)
        link_rest = partial(
            url_for, "transaction", tid=tid.hex(), first=requested_offset(), only=groups[0].oids[0]
        )
        return self._changes_context(difference, tid, location, link_rest) | {
            "short_name": class_name(found.record.class_name) if found else "object",
            "to": location_url(now if is_packed(transaction) else location.at_tid(tid)),
            "way": location.as_expression(),
            "current_way": "" if location is now else now.as_expression(),
            "oid": location.crumbs[-1].name,
        }

    def _changes_context(
        self, difference: Difference, tid: bytes, location: Location, link_rest: Callable[..., str]
    ) -> dict[str, Any]:
        """Return the template context for the changes that transaction `tid` made at `location`.

        `link_rest(skip=N)` returns the URL of a page that has the changes after the first N.
        """
        skipped = requested_offset("skip")
        end = skipped + (_MAX_CONTINUED_CHANGES if skipped else _MAX_SHOWN_CHANGES)
        sides = [Snapshot(self._source, at) for at in (previous_tid(tid), tid)] if difference.changes else []
        renderers = [view.renderer(location.at_tid(view.at)) for view in sides]
        return {
            "difference": difference,
            "changes": [_render_change(each, *renderers) for each in difference.changes[skipped:end]],
            "skipped": skipped,
            "left": max(0, len(difference.changes) - end),
            "rest": link_rest(skip=end),
            "may_have_more": len(difference.changes) >= MAX_CHANGES,
        }


def _render_change(change: Change, before: ValueRenderer, after: ValueRenderer) -> RenderedChange:
    old, new = to_python(change.old), to_python(change.new)
    are_texts = isinstance(old, str) and isinstance(new, str)
    if are_texts and (max(len(old), len(new)) > _MAX_SHORT_TEXT_CHARS or "\n" in old + new):
        spans = diff_text(old, new)
        is_exact = look_alike(
            *("".join(each.text for each in spans if each.kind == side) for side in ("old", "new"))
        )
        pieces = [each._replace(text=escape_text(each.text, is_exact=is_exact)) for each in spans]
        shown = RenderedChange(change.step, None, None, pieces)
        texts = ["".join(each.text for each in spans if each.kind != other) for other in ("new", "old")]
        if texts != [old, new]:
            shown.old_url = before.link_value(change.path)
            shown.new_url = after.link_value(change.path)
        return shown
    shown = RenderedChange(
        change.step,
        None if old is NOTHING else before.render(old, change.path),
        None if new is NOTHING else after.render(new, change.path),
    )
    if (
        shown.old
        and shown.new
        and look_alike(shown.old.text + shown.old.summary, shown.new.text + shown.new.summary)
    ):
        _distinguish(shown.old, old)
        _distinguish(shown.new, new)
    return shown


def _distinguish(side: RenderedValue, value: Any) -> None:
    """Add what makes one side of a change differ from the other, which looks the same."""
    if isinstance(value, Reference):
        side.text += f" 0x{int(value.oid, 16):x}"
    elif isinstance(value, str):
        side.text = escape_text(value, is_exact=True)


def _transaction_context(transaction: Any) -> dict[str, Any]:
    """Return the template context for the metadata of a transaction or revision."""
    return {
        "tid": transaction.tid.hex(),
        "moment": format_timestamp(transaction.tid),
        "user": transaction.user.decode(errors="replace"),
        "description": transaction.description.decode(errors="replace"),
    }
