"""Checks that a Plone site's BTrees are intact, and that its catalogs answer as rebuilt catalogs do."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from typing import Any

import transaction
import ZODB
from BTrees.check import check
from ZODB.serialize import referencesf
from ZODB.utils import get_pickle_metadata, load_current, z64

from tests.bench import plone_site as site

#: The names of these interfaces contain a modification time, so a rebuild changes them without any edit.
GENERATED_SCHEMAS = "plone.dexterity.schema.generated."


def check_trees(db: ZODB.DB) -> int:
    """Check every reachable tree, and return their number. Raises AssertionError if a tree is corrupt."""
    pending, seen, count = [z64], {z64}, 0
    with db.transaction() as connection:
        while pending:
            data, _ = load_current(db.storage, oid := pending.pop())
            pending += (new := set(referencesf(data)) - seen)
            seen |= new
            module, name = get_pickle_metadata(data)
            if module.startswith("BTrees.") and name.endswith(("BTree", "TreeSet")):
                tree = connection.get(oid)
                check(tree)
                count += 1
                if tree:
                    tree._check()
    return count


def compare_with_rebuilt_catalog(db: ZODB.DB) -> int:
    """Return the number of answers that were compared. Raises AssertionError if any differ. Commits nothing."""
    return _compare(db, lambda plone: _query_catalog(plone.portal_catalog), _rebuild_catalog)


def compare_with_rebuilt_relations(db: ZODB.DB) -> int:
    """Like `compare_with_rebuilt_catalog`, for the relation catalog. Empty answers are not counted."""
    return _compare(db, _query_relations, _rebuild_relations)


def _compare(db: ZODB.DB, query: Callable[[Any], Iterable[Any]], rebuild: Callable[[Any], None]) -> int:
    with closing(db.open()) as connection, site.act_as_administrator(connection.root()["Application"]) as app:
        try:
            plone = site.enter_site(app)
            merged = dict(query(plone))
            rebuild(plone)
            rebuilt = dict(query(plone))
        finally:
            transaction.abort()
    different = [key for key in merged.keys() | rebuilt.keys() if merged.get(key) != rebuilt.get(key)]
    examples = [(key, merged.get(key), rebuilt.get(key)) for key in different[:5]]
    assert not different, f"{len(different)} answers differ from the rebuilt catalog's, such as {examples}"
    return len(merged)


def _rebuild_catalog(plone: Any) -> None:
    plone.portal_catalog.clearFindAndRebuild()


def _list_content(plone: Any) -> list[Any]:
    return [
        brain._unrestrictedGetObject() for brain in plone.portal_catalog.unrestrictedSearchResults(path="/site")
    ]


def _rebuild_relations(plone: Any) -> None:
    """Index the relations in the content's fields. Plone's own rebuild would copy them from the old catalog."""
    from z3c.relationfield.event import addRelations
    from zc.relation.interfaces import ICatalog

    plone.getSiteManager().getUtility(ICatalog).clear()
    for each in _list_content(plone):
        addRelations(each, None)


def _query_relations(plone: Any) -> Iterator[tuple[object, object]]:
    from zc.relation.interfaces import ICatalog
    from zope.intid.interfaces import IIntIds

    catalog, intids = map(plone.getSiteManager().getUtility, (ICatalog, IIntIds))
    ids = [intids.getId(each) for each in _list_content(plone)]
    queries = [{end: each} for end in ("from_id", "to_id") for each in ids] + [{"from_attribute": "relatedItems"}]
    yield "size", len(catalog)
    for query in queries:
        if found := sorted(
            (each.from_id, each.from_attribute, each.to_id) for each in catalog.findRelations(query)
        ):
            yield str(query), found


def _query_catalog(catalog: Any) -> Iterator[tuple[object, object]]:
    """Yield queries and their answers. Answers have paths, because a rebuild assigns other record ids."""
    brains = catalog.unrestrictedSearchResults(path="/site")  # also processes the indexing queue
    paths = {brain.getRID(): brain.getPath() for brain in brains}
    yield "size", len(catalog)
    for brain in brains:
        for column in catalog.schema():
            yield ("metadata", brain.getPath(), column), repr(brain[column])
    for index in catalog.getIndexObjects():
        name = index.getId()
        yield ("objects", name), index.numObjects()
        if index.meta_type == "ZCTextIndex":
            for word in index.getLexicon().words():
                if scores := index.index.search(word):
                    yield (name, word), {paths[rid]: score for rid, score in scores.items()}
            for rid, path in paths.items():
                yield (name, "words", path), index.getEntryForObject(rid)
        elif index.meta_type in ("FieldIndex", "KeywordIndex", "BooleanIndex", "UUIDIndex", "DateIndex"):
            for value, rids in index.items():
                if not str(value).startswith(GENERATED_SCHEMAS):
                    yield (name, value), sorted(paths[rid] for rid in rids)
    for path in paths.values():
        yield ("children", path), sorted(each.getPath() for each in catalog(path={"query": path, "depth": 1}))
