"""Differences between two revisions of an object, attribute by attribute and key by key."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from difflib import SequenceMatcher
from itertools import chain, islice
from typing import Any, NamedTuple

from raftstorage.ops.browser.btrees import Contents, children_of, extract_contents
from raftstorage.ops.browser.values import (
    NOTHING,
    Comparator,
    Element,
    Path,
    format_path,
    get_elements,
    hashable_key,
    is_set,
    to_python,
)
from raftstorage.ops.inspection.pickle_reader import SET, Instance, Pairs, RecordSummary

#: The maximum number of changes computed for one object. A page shows fewer.
MAX_CHANGES = 20_000
#: Texts with more lines than this are not compared line by line.
_MAX_DIFF_LINES = 500
#: Characters of context shown around a change, and the maximum length of one `TextSpan`.
_CONTEXT_CHARS, _MAX_SPAN_CHARS = 30, 2000


class Change(NamedTuple):
    """One changed value.

    `path` leads from the object to the value. `old` is NOTHING if the value was added, and `new` is NOTHING if it
    was removed.
    """

    path: Path
    old: Any
    new: Any

    @property
    def step(self) -> str:
        return format_path(self.path)


def diff_records(old: Sequence[RecordSummary], new: Sequence[RecordSummary]) -> list[Change]:
    """Return up to MAX_CHANGES changes between two revisions, by attribute, key and index.

    `old` and `new` each hold one record, several nodes of one BTree, or nothing. Raises ComparisonTooLarge if the
    records are too large to compare.
    """
    before, now = _merge_contents(old), _merge_contents(new)
    if not _list_leaves(old):
        return _list_all(now, lambda path, value: Change(path, NOTHING, value))
    if not _list_leaves(new):
        return _list_all(before, lambda path, value: Change(path, value, NOTHING))
    comparator = Comparator()
    in_old, in_new = (get_elements(each.attributes, is_state=True) or () for each in (before, now))
    in_items = _diff_values(before.items, now.items, (), comparator)
    return list(islice(chain(in_items, _diff_by_key(in_old, in_new, (), comparator)), MAX_CHANGES))


def diff_value(old: Any, new: Any) -> list[Change]:
    """Like `diff_records`, for two values, which may be NOTHING."""
    return list(islice(_diff_values(old, new, (), Comparator()), MAX_CHANGES))


def _list_all(contents: Contents, create_change: Callable[[Path, Any], Change]) -> list[Change]:
    elements = contents.elements()
    if elements is None:
        return [create_change((), contents.items)]
    return [create_change((each,), each.value) for each in elements[:MAX_CHANGES]]


def _list_leaves(records: Sequence[RecordSummary]) -> list[RecordSummary]:
    """Return the records that have contents of their own, unlike a BTree's interior nodes and empty root."""
    return [each for each in records if each.state is not None and not children_of(each.state)]


def _merge_contents(records: Sequence[RecordSummary]) -> Contents:
    """Merge the items of all leaves among `records`, because a leaf may have been split or removed."""
    found = [extract_contents(each) for each in _list_leaves(records)]
    if len(found) == 1:
        return found[0]
    items = [part for each in found for part in each.elements() or ()]
    if any(part.accessor for part in items) or not items:
        return Contents(Pairs((part.key, part.value) for part in items), Pairs())
    return Contents(Instance(SET, items=[part.value for part in items]), Pairs())


def _diff_values(old: Any, new: Any, path: Path, comparator: Comparator) -> Iterator[Change]:
    old, new = to_python(old), to_python(new)
    if comparator.is_equal(old, new):
        return
    if isinstance(old, Pairs) and isinstance(new, Pairs):
        yield from _diff_by_key(get_elements(old) or [], get_elements(new) or [], path, comparator)
    elif is_set(old) and is_set(new) and old.maker == new.maker:
        yield from _diff_sets(old.items, new.items, path)
    elif type(old) is type(new) and isinstance(old, list | tuple):
        yield from _diff_sequences(old, new, path, comparator)
    elif isinstance(old, Instance) and isinstance(new, Instance) and comparator.is_equal(old.maker, new.maker):
        yield from _diff_instances(old, new, path, comparator)
    else:
        yield Change(path, old, new)


def _diff_instances(old: Instance, new: Instance, path: Path, comparator: Comparator) -> Iterator[Change]:
    """Compare two instances of one class. The order of their items may matter, as in an OrderedDict."""
    in_old, in_new = (get_elements(each) or [] for each in (old, new))
    changes = _diff_by_key(in_old, in_new, path, comparator)
    if (first := next(changes, None)) is not None:
        yield first
        yield from changes
    elif not comparator.is_equal(old.items, new.items):
        yield Change(path, old, new)


def _diff_by_key(
    old: Sequence[Element], new: Sequence[Element], path: Path, comparator: Comparator
) -> Iterator[Change]:
    left = {(part.accessor, hashable_key(part.key)): part for part in old}
    for part in new:
        earlier = left.pop((part.accessor, hashable_key(part.key)), None)
        if earlier is None:
            yield Change((*path, part), NOTHING, part.value)
        else:
            yield from _diff_values(earlier.value, part.value, (*path, part), comparator)
    for part in left.values():
        yield Change((*path, part), part.value, NOTHING)


def _diff_sequences(
    old: Sequence[Any], new: Sequence[Any], path: Path, comparator: Comparator
) -> Iterator[Change]:
    """Compare two sequences. A common prefix or suffix counts as unchanged, even if its indexes have shifted."""
    least = min(len(old), len(new))
    begin = next((at for at in range(least) if not comparator.is_equal(old[at], new[at])), least)
    end = next(
        (at for at in range(least - begin) if not comparator.is_equal(old[-1 - at], new[-1 - at])), least - begin
    )
    before, now = old[begin : len(old) - end], new[begin : len(new) - end]
    if len(before) == len(now):
        for at, (one, other) in enumerate(zip(before, now, strict=True), begin):
            yield from _diff_values(one, other, (*path, Element("[", at, None)), comparator)
        return
    for at, each in enumerate(before, begin):
        yield Change((*path, Element("[", at, None)), each, NOTHING)
    for at, each in enumerate(now, begin):
        yield Change((*path, Element("[", at, None)), NOTHING, each)


def _diff_sets(old: Sequence[Any], new: Sequence[Any], path: Path) -> Iterator[Change]:
    in_old, in_new = ({hashable_key(each): each for each in members} for members in (old, new))
    for key, member in in_new.items():
        if key not in in_old:
            yield Change((*path, Element("", None, member)), NOTHING, member)
    for key, member in in_old.items():
        if key not in in_new:
            yield Change((*path, Element("", None, member)), member, NOTHING)


# ---- text diffs --------------------------------------------------------------------------------------------


class TextSpan(NamedTuple):
    """A span of a text diff. `kind` is "same", "old", "new", or "gap" for omitted text."""

    kind: str
    text: str


def diff_text(old: str, new: str) -> list[TextSpan]:
    """Return the spans in which two texts differ, with a little context around them."""
    return [piece._replace(text=_truncate(piece.text)) for piece in _diff_spans(old, new) if piece.text]


def _truncate(text: str) -> str:
    return text if len(text) <= _MAX_SPAN_CHARS else f"{text[:_MAX_SPAN_CHARS]}…"


def _diff_spans(old: str, new: str) -> Iterator[TextSpan]:
    if "\n" in old and "\n" in new:
        in_old, in_new = (text.splitlines(keepends=True) for text in (old, new))
        if max(len(in_old), len(in_new)) <= _MAX_DIFF_LINES:
            yield from _diff_lines(in_old, in_new)
            return
    begin = _common_prefix_length(old, new)
    end = _common_prefix_length(old[begin:][::-1], new[begin:][::-1])
    before, after = old[:begin], old[len(old) - end :]
    yield TextSpan("gap", "…" if len(before) > _CONTEXT_CHARS else "")
    yield TextSpan("same", before[-_CONTEXT_CHARS:])
    yield TextSpan("old", old[begin : len(old) - end])
    yield TextSpan("new", new[begin : len(new) - end])
    yield TextSpan("same", after[:_CONTEXT_CHARS])
    yield TextSpan("gap", "…" if len(after) > _CONTEXT_CHARS else "")


def _common_prefix_length(one: str, other: str) -> int:
    """Return the length of the common prefix of two strings."""
    low, high = 0, min(len(one), len(other))
    while low < high:
        middle = (low + high + 1) // 2
        if one[low:middle] == other[low:middle]:
            low = middle
        else:
            high = middle - 1
    return low


def _diff_lines(old: list[str], new: list[str]) -> Iterator[TextSpan]:
    for number, group in enumerate(SequenceMatcher(None, old, new).get_grouped_opcodes(1)):
        if number or group[0][1]:
            yield TextSpan("gap", "…\n")
        for kind, first, last, begin, end in group:
            if kind == "equal":
                yield TextSpan("same", "".join(old[first:last]))
            else:
                yield TextSpan("old", "".join(old[first:last]))
                yield TextSpan("new", "".join(new[begin:end]))
