"""Removes what cannot be loaded from a historical item, so that the rest can be copied.

Old sites have leftovers that Plone tolerates, such as the data of removed add-ons. A child, an annotation, a
field, a version or a relation is removed only if ZODB cannot load a part of it. The changes stay in the
historical connection's memory.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from Acquisition import aq_base, aq_parent
from Products.CMFEditions.ZVCStorageTool import ZVCAwareWrapper
from raftstorage.ops.plone.content import (
    CONVERSATION_KEY,
    get_path,
    is_content,
    list_registries,
    list_tools,
    traverse,
)
from raftstorage.ops.plone.errors import Unreadable, detect_unreadable
from raftstorage.ops.plone.reader import GraphReader
from zc.relation.interfaces import ICatalog
from zope.intid.interfaces import IIntIds

#: Without one of these attributes, an item would be corrupt, or its state would contradict its permissions.
ESSENTIAL_ATTRIBUTES = {
    "__annotations__",
    "__parent__",
    "_components",
    "_count",
    "_mt_index",
    "_tree",
    "workflow_history",
}


class LeftoverFilter:
    """Filters the historical item `old`, which is to be recovered into the live `site`.

    Args:
        explain_exclusions: Takes the readable items below `old`, and returns by path why some must be removed.

    Attributes:
        losses: Descriptions of what was removed.
    """

    def __init__(self, site: Any, old: Any, explain_exclusions: Callable[[list[Any]], dict[str, str]]) -> None:
        self.losses: list[str] = []
        self._old, self._explain_exclusions = old, explain_exclusions
        self._old_site = traverse(old.getPhysicalRoot(), get_path(site))
        self._uids: set[str] = set()
        outside = [aq_parent(old), *(tool for tool, _ in list_tools(self._old_site, site))]
        outside += list_registries(aq_parent(old))
        #: The objects at which the search for a fault stops, by their `id()`.
        self._boundary = {id(each): each for each in map(aq_base, outside)}

    def run(self) -> None:
        items = [self._old]
        for item in items:
            self._check_annotation_mapping(item)
            items += self._filter_content(item)
        for path, reason in self._explain_exclusions(items[1:]).items():
            folder, _, name = path.rpartition("/")
            self._remove_child(traverse(self._old.getPhysicalRoot(), folder), name, reason)
            items = [item for item in items if not f"{get_path(item)}/".startswith(f"{path}/")]
        self._uids.update(item.UID() for item in items)
        self._boundary.update({id(each): each for each in map(aq_base, items)})
        for item in items:
            for name, child in list_children(item):  # for children that are not content, such as scripts
                if fault := self._find_fault(child, item):
                    self._remove_child(item, name, f"cannot be loaded ({fault})")
            self._filter_annotations(item)
            self._filter_fields(item)
            self._filter_versions(item)
            self._filter_relations(item)
            complete_ordering(item)

    def _find_fault(self, value: object, item: Any) -> Unreadable | None:
        try:
            GraphReader(self._uids, self._boundary).read(value, item.getId())
        except Unreadable as fault:
            return fault
        return None

    def _filter_content(self, folder: Any) -> list[Any]:
        """Return the content in `folder` that can be loaded, and remove the other content."""
        kept = []
        for name in [name for name, child in list_children(folder) if is_content(child)]:
            try:
                with detect_unreadable():
                    folder._tree[name]._p_activate()
            except Unreadable as fault:
                self._remove_child(folder, name, f"cannot be loaded ({fault})")
            else:
                kept.append(folder._getOb(name))
        return kept

    def _remove_child(self, folder: Any, name: str, reason: str) -> None:
        folder._tree[name] = None  # _delOb() would load the child, to find it in the index of types
        for names in folder._mt_index.values():
            names.pop(name, None)
        folder._delOb(name)
        self.losses.append(f"{get_path(folder)}/{name} and any contents, because it {reason}")

    def _check_annotation_mapping(self, item: Any) -> None:
        """Remove all annotations if a value that is stored in the mapping's own record makes it unreadable."""
        try:
            with detect_unreadable():
                list(getattr(aq_base(item), "__annotations__", {}).items())
        except Unreadable as fault:
            del aq_base(item).__annotations__
            self.losses.append(f"all annotations of {get_path(item)}, such as comments and ordering ({fault})")

    def _filter_annotations(self, item: Any) -> None:
        annotations = getattr(aq_base(item), "__annotations__", {})
        for key, value in list(annotations.items()):
            if key == CONVERSATION_KEY:
                with suppress(Unreadable), detect_unreadable():
                    value.__parent__ = aq_base(item)  # a check-in leaves the working copy as the parent
            if fault := self._find_fault((key, value), item):
                del annotations[key]
                self.losses.append(f"the annotation {key} of {get_path(item)} ({fault})")

    def _filter_fields(self, item: Any) -> None:
        for name, value in aq_base(item).__getstate__().items():
            if name not in ESSENTIAL_ATTRIBUTES and (fault := self._find_fault(value, item)):
                delattr(aq_base(item), name)
                self.losses.append(f"the attribute {name} of {get_path(item)} ({fault})")

    def _filter_relations(self, item: Any) -> None:
        intids, relations = map(self._old_site.getSiteManager().getUtility, (IIntIds, ICatalog))
        if (intid := intids.queryId(item)) is None:
            return
        for direction in ("from", "to"):
            for token in list(relations.findRelationTokens({f"{direction}_id": intid})):
                key = intids.refs.get(token)
                fault = (
                    Unreadable("its integer id is missing") if key is None else self._find_fault(key.object, item)
                )
                if fault:
                    relations.unindex_doc(token)
                    self.losses.append(f"a relation {direction} {get_path(item)} ({fault})")

    def _filter_versions(self, item: Any) -> None:
        if (history_id := self._old_site.portal_historyidhandler.queryUid(item, None)) is None:
            return
        try:
            with detect_unreadable():
                self.losses += self._purge_unreadable_versions(item, history_id)
        except Unreadable as fault:
            del aq_base(item).cmf_uid
            vars(aq_base(item)).pop("version_id", None)
            self.losses.append(f"the versions of {get_path(item)} ({fault})")

    def _purge_unreadable_versions(self, item: Any, history_id: int) -> list[str]:
        """Purge versions as Plone does, and return the losses. Raises the fault if no version can be kept."""
        storage, losses = self._old_site.portal_historiesstorage, []
        if not (history := storage.getHistoryMetadata(history_id)):
            return []
        versions = storage.zvc_repo._histories[history.retrieve(0)["vc_info"].history_id]
        if self._find_fault((history, versions), item) is None:
            return []
        for number in list(history._available):
            entry = history.retrieve(number)
            version = aq_base(versions.getVersionById(entry["vc_info"].version_id))
            if fault := self._find_fault((entry, version._data), item):
                if history.getLength(countPurged=False) == 1:
                    raise fault
                version._data = ZVCAwareWrapper(None, entry["metadata"])  # purge() would load the data
                history._full[number] = dict(entry)  # marks the bucket as changed, which purge() does not
                storage.purge(history_id, number, entry["metadata"])
                losses.append(f"version {number} of {get_path(item)} ({fault})")
        if fault := self._find_fault((history, versions), item):
            raise fault
        return losses


def complete_ordering(folder: Any) -> None:
    """Append the children that the ordering of `folder` omits. Plone still serves such children."""
    if names := {name for name, _ in list_children(folder)}:
        for name in sorted(names.difference(folder.objectIds())):
            folder.getOrdering().notifyAdded(name)


def list_children(item: Any) -> list[tuple[str, Any]]:
    """Return the names and objects in a folder, without loading the objects."""
    return list((getattr(aq_base(item), "_tree", None) or {}).items())
