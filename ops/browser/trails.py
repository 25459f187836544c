"""Checks whether a trail leads to its object in a snapshot. Each step costs a few loads, and no scan."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from raftstorage.client.zodb import POSException
from raftstorage.ops.browser.btrees import extract_contents, is_collection
from raftstorage.ops.browser.parts import may_be_part
from raftstorage.ops.browser.snapshot import Snapshot
from raftstorage.ops.browser.source import NotFound, Revision
from raftstorage.ops.browser.urls import Crumb, Location, truncate_step
from raftstorage.ops.browser.values import (
    ComparisonTooLarge,
    Element,
    format_path,
    get_attribute,
    get_elements,
    is_reference_to,
    list_paths,
)
from raftstorage.ops.inspection.pickle_reader import Reference

#: The most nodes of a BTree that a step loads. Only a key of unknown order needs more than the tree's depth.
MAX_STEP_LOADS = 12


class TrailCheck(NamedTuple):
    """The result of a check. `broken` is the trail up to the first step that leads elsewhere, as an expression.

    `may_have_moved` says that this step starts at what may be only a part of a BTree.
    """

    broken: str = ""
    is_known: bool = True
    may_have_moved: bool = False

    @property
    def is_intact(self) -> bool:
        return self.is_known and not self.broken


class _Unknown(Exception):
    """A step cannot be checked."""


def check_trail(view: Snapshot, location: Location) -> TrailCheck:
    """Check each step from one object to another. Whoever shows a value inside an object looks that value up."""
    is_known = True
    for count, child in enumerate(location.crumbs[1:], 2):
        start = replace(location, crumbs=location.crumbs[: count - 1])
        try:
            if not child.element_path and not _has_step(view, start, child):
                broken = replace(location, crumbs=location.crumbs[:count]).as_expression()
                may_have_moved = start.is_opened_by_oid and may_be_part(start, view.find(start.oid))
                return TrailCheck(broken, may_have_moved=may_have_moved)
        except (_Unknown, ComparisonTooLarge, NotFound, ValueError, POSException.ReadConflictError):
            is_known = False
    return TrailCheck(is_known=is_known)


def _has_step(view: Snapshot, start: Location, child: Crumb) -> bool:
    parent = start.crumbs[-1]
    found = view.find(parent.oid)
    if found is None:
        view.source.require_state(view.at)
        return False
    if found.record.problem:
        raise _Unknown
    if parent.element_path:
        element = view.find_element(
            found, parent.element_path, MAX_STEP_LOADS, follows_leaves=start.is_opened_by_oid
        )
        if element is None or isinstance(element.value, Reference):
            return element is not None and is_reference_to(element.value, child.oid)
        return _has_path(get_elements(element.value) or (), child)
    if view.tree(found) is not None:
        if not child.key:
            raise _Unknown
        element = view.find_element(found, [child.key], MAX_STEP_LOADS, follows_leaves=start.is_opened_by_oid)
        return element is not None and _has_path([element], child)
    if is_collection(found.record) and not child.step.startswith("."):
        return _has_member(view, found, child)
    return _has_path(extract_contents(found.record).elements() or (), child)


def _has_path(elements: Sequence[Element], child: Crumb) -> bool:
    paths = list_paths(elements, lambda value: is_reference_to(value, child.oid))
    if any(truncate_step(format_path(path)) == child.step for path in paths):
        return True
    if not child.step:  # the reference may be in a key, to which no path leads
        raise _Unknown
    return False


def _has_member(view: Snapshot, collection: Revision, child: Crumb) -> bool:
    members = get_attribute(collection.record.state, "_members")
    if not isinstance(members, Reference):
        raise _Unknown
    if view.find_element(view.load_node(members), [str(int.from_bytes(child.oid))], MAX_STEP_LOADS) is None:
        return False
    return truncate_step(format_path(view.find_member_path(collection, child.oid))) == child.step
