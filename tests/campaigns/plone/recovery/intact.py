"""Cases for one rule: whatever ZODB can load is recovered, or else the recovery is refused."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable
from typing import Any

from Acquisition import aq_base
from five.localsitemanager import make_objectmanager_site
from OFS.SimpleItem import SimpleItem
from persistent import Persistent
from persistent.wref import WeakRef
from plone import api
from zope.annotation.interfaces import IAnnotations
from zope.component import getUtility, hooks, queryUtility
from zope.interface import Interface
from zope.intid.interfaces import IIntIds

from tests.campaigns.plone.recovery.classic import install_mock_addon
from tests.campaigns.plone.recovery.content import add
from tests.campaigns.plone.recovery.facts import get_path
from tests.campaigns.plone.recovery.script import LOSSES, preview_and_commit, read_section, remove

GRAPH_SIZE = 30


class Vertex(Persistent):
    """An object that reads other persistent objects while it loads, and has no hash before it is loaded."""

    def __init__(self, number: int, inputs: set[Vertex]) -> None:
        self.number, self.inputs = number, inputs
        self.links: list[Vertex] = []

    def __hash__(self) -> int:
        return self.number

    def __setstate__(self, state: Any) -> None:
        super().__setstate__(state | {"total": sum(each.number for each in state["inputs"])})


class ConnectionUser(Persistent):
    """An object that loads only from a real connection."""

    def __setstate__(self, state: Any) -> None:
        self._v_database = self._p_jar.db()


def make_graph(seed: int) -> list[Vertex]:
    """Return vertices in random order. Their links form cycles, but their inputs do not."""
    rng = random.Random(seed)
    graph: list[Vertex] = []
    for number in range(GRAPH_SIZE):
        graph.append(Vertex(number, set(rng.sample(graph, min(number, 2)))))
    for vertex in graph:
        vertex.links = rng.sample(graph, 2)
    return rng.sample(graph, GRAPH_SIZE)


def describe_graph(graph: list[Vertex]) -> list[object]:
    return [(each.number, {*map(graph.index, each.inputs)}, [*map(graph.index, each.links)]) for each in graph]


def get_child(item: Any) -> Any:
    if "child" not in item:
        item._setObject("child", SimpleItem(), suppress_events=True)
        item["child"].id = "child"
    return item["child"]


def get_relation(item: Any) -> Any:
    if not api.relation.get(source=item):
        api.relation.create(item, item.__parent__, "custom")
    return api.relation.get(source=item)[0]


#: For each part that can be left out of an item, a function that returns an object in that part.
HOLDERS: dict[str, Callable[[Any], Any]] = {
    "field": aq_base,
    "annotation": lambda item: IAnnotations(item).setdefault("holder", SimpleItem()),
    "child": get_child,
    "relation": get_relation,
}


def check_load_order(app: Any, folder: Any) -> None:
    for seed, (name, get_holder) in enumerate(HOLDERS.items()):
        get_holder(item := add(folder, "Folder", name)).value = make_graph(seed)
        remove(item)
        output = preview_and_commit(app, f"{get_path(folder)}/{name}")
        assert name in folder and not read_section(output, LOSSES), output
        app._p_jar.cacheMinimize()
        assert describe_graph(get_holder(folder[name]).value) == describe_graph(make_graph(seed))


def check_failed_copies(app: Any, folder: Any) -> None:
    other = aq_base(add(folder, "Document", "other"))
    cases = (
        (ConnectionUser, "cannot copy an intact ConnectionUser"),
        (lambda: WeakRef(other), "cannot copy an intact"),
        (lambda: other, "refers directly"),
    )
    for (name, get_holder), (make_value, reason) in itertools.product(HOLDERS.items(), cases):
        get_holder(item := add(folder, "Folder", name)).value = make_value()
        remove(item)
        output = preview_and_commit(app, f"{get_path(folder)}/{name}")
        assert reason in output and name not in folder, output


def add_subsite(parent: Any, name: str) -> Any:
    """Add a subsite as collective.lineage does, with a page and with a utility of the subsite's name."""
    make_objectmanager_site(subsite := add(parent, "Folder", name))
    subsite.getSiteManager().registerUtility(SimpleItem(), Interface, f"subsite {name}")
    add(subsite, "Document", "page")
    return subsite


def check_subsites(app: Any, folder: Any) -> None:
    """A subsite keeps its own utilities, and shares those of the sites that now contain it."""
    path, intids = get_path(folder), aq_base(getUtility(IIntIds))
    add_subsite(add_subsite(add(folder, "Folder", "plain"), "outer"), "inner")
    add_subsite(folder, "other")
    for deleted, destination, expected in (
        ("plain/outer/inner", None, {"outer", "inner"}),
        ("plain/outer", None, {"outer", "inner"}),
        ("plain", None, {"outer", "inner"}),
        ("plain/outer/inner", "inner", {"inner"}),
        ("inner", "other/inner", {"other", "inner"}),
    ):
        remove(folder.unrestrictedTraverse(deleted))
        output = preview_and_commit(app, f"{path}/{deleted}" + f" --to {path}/{destination}" * bool(destination))
        assert output.endswith("Committed.\n") and not read_section(output, LOSSES), output
        app._p_jar.cacheMinimize()
        with hooks.site(folder.unrestrictedTraverse(destination or "plain/outer/inner")):
            for name in ("outer", "inner", "other"):
                assert (queryUtility(Interface, f"subsite {name}") is not None) == (name in expected), name
            assert aq_base(getUtility(IIntIds)) is intids


def check_unreadable_subsite(app: Any, folder: Any) -> None:
    """A subsite cannot be opened without its registry."""
    path = get_path(subsite := add_subsite(folder, "subsite"))
    with install_mock_addon("mock_utility_addon") as addon:
        subsite.getSiteManager().registerUtility(addon.Record(), Interface, "leftover")
        remove(subsite)
    output = preview_and_commit(app, path)
    assert "Record is not installed" in output and "subsite" not in folder, output


CHECKS = [value for name, value in list(globals().items()) if name.startswith("check_")]
