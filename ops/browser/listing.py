"""Pagination of an object's contents: its attributes, or the items of a mapping, list or BTree.

If the items are objects of one class, they are laid out as a table with a column for each common attribute.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Any

from raftstorage.ops.browser.btrees import Item, Position, Size, Tree
from raftstorage.ops.browser.render import RenderedValue, format_label
from raftstorage.ops.browser.search import is_key_less, parse_keys
from raftstorage.ops.browser.snapshot import MAX_SUMMARIZED_BYTES, Snapshot, locate_object, plain_attributes
from raftstorage.ops.browser.source import Revision
from raftstorage.ops.browser.urls import Location
from raftstorage.ops.browser.values import Element, format_key, format_value
from raftstorage.ops.inspection.pickle_reader import Reference

PAGE_SIZE = 50
#: The text filter searches only this many characters of a value that is not a string.
_MAX_SEARCHED_CHARS = 1000
#: A special position that means "after the last item".
END = "end"

#: The maximum number of attribute columns in a table, and of characters in a cell.
_MAX_COLUMNS, _MAX_CELL_CHARS = 8, 60


@dataclass(slots=True)
class Listing:
    """One page of an object's contents.

    Attributes:
        earlier: The position that identifies the previous page. Empty on the first page.
        later: The position at which the next page starts. Empty on the last page.
        is_sorted: True if the user can jump to a key. Otherwise the user can filter the items by text.
        error: Why the page does not start at the requested key.
        missing: The item that the user has looked for, if it is absent.
        has_unsearched_objects: The filter has not searched the attributes of the objects that the items refer to.
    """

    size: Size
    elements: Sequence[Element] = ()
    earlier: str = ""
    later: str = ""
    is_sorted: bool = False
    error: str = ""
    missing: Element | None = None
    has_unsearched_objects: bool = False


def paginate_elements(elements: Sequence[Element], begin: str, query: str) -> Listing:
    """Return the page that starts at index `begin`. If `query` is set, list only the items that contain it."""
    wanted = query.casefold()
    numbers: Sequence[int] = range(len(elements))
    if wanted:
        numbers = [
            number
            for number, part in enumerate(elements)
            if _contains_text(part.key, wanted) or _contains_text(part.value, wanted)
        ]
    first = min(int(begin), len(numbers)) if begin.isdecimal() and len(begin) < 10 else 0
    shown = numbers[first : first + PAGE_SIZE]
    return Listing(
        Size(len(numbers), True),
        [elements[number] for number in shown],
        str(max(0, first - PAGE_SIZE)) if first else "",
        str(first + PAGE_SIZE) if first + PAGE_SIZE < len(numbers) else "",
        missing=_guess_item(elements, query) if query and not numbers else None,
        has_unsearched_objects=bool(query) and any(isinstance(each.value, Reference) for each in elements),
    )


def _guess_item(elements: Sequence[Element], query: str) -> Element | None:
    """Return an item whose key is the typed text, if the elements are a mapping's items."""
    if elements and elements[0].accessor == "[":
        with suppress(ValueError):
            return Element("[", parse_keys(query, elements[0].key)[0], None)
    return None


def _contains_text(value: Any, wanted: str) -> bool:
    return wanted in (value if isinstance(value, str) else format_value(value, _MAX_SEARCHED_CHARS)).casefold()


def paginate_tree(tree: Tree, begin: str, before: str, query: str) -> Listing:
    """Return one page of a BTree.

    The page starts at the key typed in `query`, ends before position `before`, or starts at position `begin`, in
    that order of precedence.
    """
    found = Listing(tree.size(), is_sorted=True)
    position = _parse_position(begin)
    if query:
        try:
            position, absent = _find_typed_key(tree, query)
        except ValueError as error:
            found.error = str(error)
        else:
            if absent is not None:
                is_last = next(tree.items(position), None) is None
                followers = "No key follows it." if is_last else "These keys follow it."
                found.error = f"There is no such key: {format_key(absent.key)}. {followers}"
                found.missing = tree.as_element(absent)
    items: list[Item]
    if before and not query:
        behind = () if before == END else _parse_position(before)
        items = list(islice(tree.items(behind, backwards=True), PAGE_SIZE))[::-1]
        if len(items) < PAGE_SIZE:  # reached the start of the tree: show a full first page
            items = list(islice(tree.items(), PAGE_SIZE))
    else:
        items = list(islice(tree.items(position), PAGE_SIZE))
    found.elements = [tree.as_element(each) for each in items]
    if items:
        if next(tree.items(items[0].position, backwards=True), None) is not None:
            found.earlier = _format_position(items[0].position)
        following = next(islice(tree.items(items[-1].position), 1, None), None)
        found.later = "" if following is None else _format_position(following.position)
    elif next(tree.items((), backwards=True), None) is not None:
        found.earlier = END
    return found


def _find_typed_key(tree: Tree, query: str) -> tuple[Position, Item | None]:
    """Return the position of the typed key, and an item with that key if the key is absent. Raises ValueError."""
    keys = parse_keys(query, tree.first_key())
    for key in keys:
        position = tree.find(key)
        item = next(tree.items(position), None)
        if item is not None and not is_key_less(key, item.key):
            return position, None
    return tree.find(keys[0]), Item((), keys[0], None)


def _parse_position(words: str) -> Position:
    """Parse a dotted position such as "3.17". Returns an empty position if the string is invalid."""
    numbers = words.split(".")
    return tuple(map(int, numbers)) if all(each.isdecimal() and len(each) < 10 for each in numbers) else ()


def _format_position(position: Position) -> str:
    return ".".join(map(str, position))


@dataclass(slots=True)
class Row:
    """A row of a listing. `url` is the value's page. If the value is an object, `cells` holds its attributes."""

    key: str
    value: RenderedValue
    url: str = ""
    cells: Sequence[RenderedValue | None] = ()


def build_table(
    view: Snapshot, location: Location, listing: Listing, key: str | None = None
) -> tuple[list[Row], list[str]]:
    """Return the rows of a listing, and the attribute columns if the listing is a table of objects.

    `key` names an attribute that gets no column, because every row already starts with it.
    """
    references = [each.value for each in listing.elements if isinstance(each.value, Reference)]
    view.source.prefetch(references, view.at)
    objects: list[Revision | None] = []
    local = [each for each in references if not each.database]  # only a row of its own can name another database
    if len(local) == len(listing.elements) and len({each.class_name for each in local}) == 1:
        objects = [view.find(each.oid) for each in local]
    columns = _choose_columns(objects, key)
    renderer = view.renderer(location)
    rows = []
    for number, part in enumerate(listing.elements):
        shown = renderer.render(part.value, (part,))
        is_object = part.is_member and shown.kind == "object"
        row = Row(
            shown.text if is_object else format_label(part), shown, shown.url or renderer.link_value((part,))
        )
        if columns:
            target = locate_object(location, bytes.fromhex(part.value.oid), (part,), is_in_tree=listing.is_sorted)
            row.cells = _render_cells(view, target, objects[number], columns)
        rows.append(row)
    return rows, columns


def _choose_columns(objects: Sequence[Revision | None], key: str | None) -> list[str]:
    """Return the names of the attributes that most of the objects have.

    The result is empty if there are too few objects for a table, or if any object is too large.
    """
    if len(objects) < 2 or any(found.size > MAX_SUMMARIZED_BYTES for found in objects if found):
        return []
    counts = Counter(name for found in objects if found for name, _ in plain_attributes(found))
    return [name for name, count in counts.items() if 2 * count > len(objects) and name != key][:_MAX_COLUMNS]


def _render_cells(
    view: Snapshot, target: Location, found: Revision | None, columns: Sequence[str]
) -> list[RenderedValue | None]:
    named = dict(plain_attributes(found)) if found else {}
    cells: list[RenderedValue | None] = []
    renderer = view.renderer(target)
    for name in columns:
        if name not in named:
            cells.append(None)
            continue
        value = named[name]
        path = (Element(".", name, value),)
        shown = renderer.render(value, path)
        if isinstance(value, Reference):
            shown.text, shown.summary = view.display_name(value) or shown.text, ""
        if len(shown.text) > _MAX_CELL_CHARS:
            shown.text = f"{shown.text[:_MAX_CELL_CHARS]}…"
            shown.full_url = "" if shown.url else renderer.link_value(path)
        shown.omitted = 0
        cells.append(shown)
    return cells
