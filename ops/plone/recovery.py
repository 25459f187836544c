"""Copies a historical item into the live site, with what Plone keeps about it elsewhere."""

import uuid
from typing import Any

from Acquisition import aq_base, aq_parent
from OFS.ObjectManager import checkValidId
from plone.app.contentrules.rule import insert_assignment
from plone.app.linkintegrity.handlers import modifiedContent
from plone.app.redirector.interfaces import IRedirectionStorage
from plone.base.interfaces import IPloneSiteRoot
from plone.contentrules.engine.interfaces import IRuleStorage
from Products.CMFCore.indexing import getQueue, processQueue
from Products.CMFUid.interfaces import IUniqueIdGenerator
from raftstorage.ops.plone.access import apply_changed_workflow, describe_local_roles, describe_public, is_public
from raftstorage.ops.plone.content import (
    find_live,
    get_annotation,
    get_path,
    is_content,
    list_comments,
    list_registries,
    list_tools,
    traverse,
    walk,
    walk_objects,
)
from raftstorage.ops.plone.copier import Copier
from raftstorage.ops.plone.errors import ParentDeleted, Refusal
from zc.relation.interfaces import ICatalog
from zExceptions import BadRequest
from zope.component import getUtility
from zope.intid.interfaces import IIntIds
from zope.keyreference.interfaces import IKeyReference

#: The attribute whose value all translations of an item share, with plone.app.multilingual.
TRANSLATION_GROUP = "_plone.tg"


class Recovery:
    """Copies the historical item `old` into the live `site`, in the current transaction.

    Attributes:
        recovered: The paths of the recovered items.
        losses: Descriptions of what could not be recovered.
        default_page_changes: A description of the parent's new default page, if it gets one.
        workflow_changes: Descriptions of the items that got the permissions of a changed workflow.
        public: Descriptions of the items that anonymous users can see.
        local_roles: Descriptions of the items' local roles.
    """

    def __init__(self, site: Any, old: Any) -> None:
        self.recovered: list[str] = []
        self.losses: list[str] = []
        self.default_page_changes: list[str] = []
        self.workflow_changes: list[str] = []
        self.public: list[str] = []
        self.local_roles: list[str] = []
        self._site, self._old = site, old
        self._old_site = traverse(old.getPhysicalRoot(), get_path(site))
        self._get_old_utility = self._old_site.getSiteManager().getUtility
        self._intids, self._old_intids = getUtility(IIntIds), self._get_old_utility(IIntIds)
        self._relations, self._old_relations = getUtility(ICatalog), self._get_old_utility(ICatalog)
        self._old_items = list(walk(old))
        self._uids = {item.UID() for item in self._old_items}

    def run(self, destination: str | None) -> None:
        """Recover the item into its former parent, or at the path `destination`."""
        for old in self._old_items:
            if (found := find_live(self._site, UID=old.UID())) is not None:
                raise Refusal(f"{get_path(old)} has just reappeared at {get_path(found)}. Run the script again")
        parent, name = self._choose_destination(destination)
        existing = [*list_tools(self._old_site, self._site), (aq_parent(self._old), parent)]
        existing += zip(list_registries(aq_parent(self._old)), list_registries(parent), strict=True)
        copier = Copier(self._uids, existing)
        copy = copier.copy(self._old, name)
        copy.id = name
        self._insert_item(parent, name, copy)

        # Relations need the integer ids of all items, and the catalog needs the relations.
        pairs = list(zip(self._old_items, walk(parent[name]), strict=True))
        for old, new in pairs:
            self._release_stale_intid(old)
            self._register(self._old_intids.queryId(old), new)
            self._restore_versions(new, copier)
            self._restore_redirects(old, new)
            self._restore_rules(new)
            self._detach_replaced_translation(new)
            self._share_assets(new)
        self._update_access(pairs)
        registered = [(old, new) for old, new in pairs if self._old_intids.queryId(old) is not None]
        for old, new in registered:
            self._restore_outgoing_relations(old, new, copier)
        for new in walk(parent[name]):  # the catalog also has an entry for each shared asset in each language
            self._index(new)
        for old, new in registered:
            self._restore_incoming_relations(old, new)
        processQueue()
        self.recovered = [get_path(new) for _, new in pairs]
        self.losses += [f"a file of {owner}, which is now empty" for owner in copier.lost_files]

    def _update_access(self, pairs: list[tuple[Any, Any]]) -> None:
        """Apply changed workflows to the copies and their comments, and record who has access afterwards."""
        comments = [
            pair for old, new in pairs for pair in zip(list_comments(old), list_comments(new), strict=True)
        ]
        for old, new in pairs + comments:
            if change := apply_changed_workflow(self._old_site, old, self._site, new):
                self.workflow_changes.append(change)
        formerly_private = {get_path(new) for old, new in pairs + comments if not is_public(old)}
        items = [*walk_objects(pairs[0][1]), *(new for _, new in comments)]  # includes shared assets
        self.public = list(describe_public(items, formerly_private))
        self.local_roles = list(describe_local_roles(self._site, (new for _, new in pairs)))

    def _choose_destination(self, destination: str | None) -> tuple[Any, str]:
        if destination is not None:
            folder, _, name = destination.rstrip("/").rpartition("/")
            parent = traverse(self._site.getPhysicalRoot(), folder)
            is_in_site = f"{folder}/".startswith(f"{get_path(self._site)}/")
            if not (is_in_site and is_content(parent) and parent.isPrincipiaFolderish):
                raise Refusal(f"{folder or '/'} is not a folder of the site {get_path(self._site)}. Correct --to")
        else:
            old_parent, name = aq_parent(self._old), self._old.getId()
            is_top_level = IPloneSiteRoot.providedBy(old_parent)
            parent = self._site if is_top_level else find_live(self._site, UID=old_parent.UID())
            if parent is None:
                raise ParentDeleted(f"its parent {get_path(old_parent)} is deleted too")
        if is_content(parent._getOb(name, None)):
            raise Refusal(f"{get_path(parent)}/{name} is in use. Rename that item, or use --to NEW_PATH")
        try:
            checkValidId(parent, name)
        except BadRequest as error:
            raise Refusal(f"{get_path(parent)} does not accept the name ({error}). Use --to NEW_PATH") from None
        return parent, name

    def _insert_item(self, parent: Any, name: str, copy: Any) -> None:
        former = parent.getDefaultPage()
        parent._setObject(name, copy, set_owner=False, suppress_events=True)
        self._restore_position(parent, name)
        if (present := parent.getDefaultPage()) != former:  # a name such as index_html is enough to change it
            self.default_page_changes.append(
                f"{get_path(parent)} shows {present} instead of {former or 'its own view'}"
            )

    def _restore_position(self, parent: Any, name: str) -> None:
        """Put the item after the last of its former predecessors, and make it the default page if it was."""
        old_parent, old_name = aq_parent(self._old), self._old.getId()
        if parent.UID() != old_parent.UID():
            return
        # A folder's ordering can omit some of its children.
        siblings, present = [*old_parent.objectIds(), old_name], set(parent.objectIds())
        earlier = [each for each in siblings[: siblings.index(old_name)] if each in present]
        if hasattr(ordering := parent.getOrdering(), "moveObjectToPosition"):
            position = parent.getObjectPosition(earlier[-1]) + 1 if earlier else 0
            ordering.moveObjectToPosition(name, position, suppress_events=True)
        if getattr(aq_base(old_parent), "default_page", None) == old_name and not parent.getDefaultPage():
            if getattr(aq_base(parent), "layout", None) == getattr(aq_base(old_parent), "layout", None):
                parent.setDefaultPage(name)
            else:
                self.losses.append(f"the default page setting of {get_path(parent)}, which now has another view")

    def _release_stale_intid(self, old: Any) -> None:
        """Unregister a child that the deletion's events missed. A move without events changes the serial."""
        if (intid := self._old_intids.queryId(old)) is None or (key := self._intids.refs.get(intid)) is None:
            return
        is_child = old is not self._old and is_content(key.object)
        if is_child and (key.object.UID(), key.object._p_serial) == (old.UID(), old._p_serial):
            del self._intids.refs[intid], self._intids.ids[key]

    def _register(self, intid: int | None, new: Any) -> None:
        """Give an item or a relation its former integer id, by which relations refer to it."""
        self._site._p_jar.add(aq_base(new))
        if intid is None:
            self._intids.register(new)
            return
        if (key := self._intids.refs.get(intid)) is not None:  # Plone leaves the ids of deleted relations behind
            if is_content(new) or type(key.object) is not type(new):
                raise Refusal(
                    f"its integer id {intid} is in use again. Restore a copy of the site, and take the content "
                    "from there"
                )
            del self._intids.ids[key]
        self._intids.refs[intid] = key = IKeyReference(new)
        self._intids.ids[key] = intid

    def _restore_versions(self, new: Any, copier: Copier) -> None:
        old_storage, storage = self._old_site.portal_historiesstorage, self._site.portal_historiesstorage
        history_id = self._site.portal_historyidhandler.queryUid(new, None)
        if history_id is None:
            return
        # An undo or a restore sets back the counter of these ids, so Plone can give the same id to another item.
        if (generator := getUtility(IUniqueIdGenerator))._uid_counter < history_id:
            generator._uid_counter = history_id
        if (other := find_live(self._site, cmf_uid=history_id)) is not None and other.UID() != new.UID():
            del aq_base(new).cmf_uid
            self.losses.append(f"the versions of {get_path(new)}, whose id now belongs to {get_path(other)}")
        elif history := old_storage.getHistoryMetadata(history_id):
            key = history.retrieve(0)["vc_info"].history_id
            storage._shadowStorage._storage[history_id] = copier.copy(history, new.getId())
            storage.zvc_repo._histories[key] = copier.copy(old_storage.zvc_repo._histories[key], new.getId())

    def _restore_redirects(self, old: Any, new: Any) -> None:
        old_redirects, redirects = self._get_old_utility(IRedirectionStorage), getUtility(IRedirectionStorage)
        for path in old_redirects.redirects(get_path(old)):
            if redirects.redirects(path):  # add() would point the redirects to that item at the recovered item
                self.losses.append(f"the redirect from {path}, which is now the path of another item")
            elif path not in redirects:
                _, created, is_manual = old_redirects.get_full(path)
                redirects.add(path, get_path(new), created, is_manual)
            elif redirects.get(path) != get_path(new):
                self.losses.append(f"the redirect from {path}, which now leads to {redirects.get(path)}")

    def _restore_rules(self, new: Any) -> None:
        rules = getUtility(IRuleStorage)
        for name in get_annotation(new, "plone.contentrules.localassignments"):
            if name in rules:
                insert_assignment(rules[name], get_path(new))
            else:
                self.losses.append(f"the deleted content rule {name} on {get_path(new)}")

    def _detach_replaced_translation(self, new: Any) -> None:
        """Give `new` its own translation group if another item is now the translation into its language."""
        group = getattr(aq_base(new), TRANSLATION_GROUP, None)
        if not (group and new.Language() and "TranslationGroup" in self._site.portal_catalog.indexes()):
            return
        if (other := find_live(self._site, TranslationGroup=group, Language=new.Language())) is not None:
            setattr(new, TRANSLATION_GROUP, uuid.uuid4().hex)
            self.losses.append(f"the translations of {get_path(new)}, which now belong to {get_path(other)}")

    def _share_assets(self, new: Any) -> None:
        """Make a language-independent folder (LIF) share its contents with the other languages again."""
        if (
            new.portal_type != "LIF"
            or new.objectCount()
            or (other := find_live(self._site, portal_type="LIF")) is None
        ):
            return
        for name in ("_tree", "_count", "_mt_index", "__annotations__"):
            setattr(new, name, getattr(aq_base(other), name))

    def _index(self, new: Any) -> None:
        getQueue().index(new)  # indexObject() would change the modification date
        for comment in list_comments(new):
            getQueue().index(comment)

    def _restore_outgoing_relations(self, old: Any, new: Any, copier: Copier) -> None:
        for intid in self._old_relations.findRelationTokens({"from_id": self._old_intids.getId(old)}):
            relation = copier.copy(self._old_intids.refs[intid].object, new.getId())
            self._register(intid, relation)
            if relation.to_id is not None and relation.to_object is None:
                relation.broken(self._get_old_path(relation.to_id))
                self._report_lost_relation(relation, get_path(new), relation.to_path)
            self._relations.index_doc(intid, relation)

    def _restore_incoming_relations(self, old: Any, new: Any) -> None:
        for intid in self._old_relations.findRelationTokens({"to_id": self._old_intids.getId(old)}):
            former = self._old_intids.refs[intid].object
            source = self._intids.queryObject(former._from_id)
            if source is not None and source.UID() in self._uids:
                continue  # already restored as an outgoing relation
            if source is not None and former.from_attribute == "isReferencing":
                self._index_links(source)
            elif source is not None and intid in self._relations.findRelationTokens({"from_id": former._from_id}):
                relation = self._intids.getObject(intid)
                relation.to_id, relation._broken_to_path = self._intids.getId(new), None
                self._relations.index_doc(intid, relation)
                getQueue().index(source)  # its catalog entry may describe the target, such as a preview image
            else:
                self._report_lost_relation(former, self._get_old_path(former._from_id), get_path(new))

    def _index_links(self, source: Any) -> None:
        """Add relations for the links in the current text and blocks of `source`, and keep its other relations."""
        query = {"from_id": self._intids.getId(source), "from_attribute": "isReferencing"}
        earlier = list(self._relations.findRelations(query))
        modifiedContent(source, None)  # drops links by absolute URL, because a script's request has another host
        targets = {relation.to_id for relation in self._relations.findRelations(query)}
        for relation in earlier:
            if relation.to_id is not None and relation.to_id not in targets:
                self._relations.index_doc(self._intids.register(relation), relation)

    def _get_old_path(self, intid: int | None) -> str:
        key = None if intid is None else self._old_intids.refs.get(intid)
        return "a deleted item" if key is None else key.path

    def _report_lost_relation(self, relation: Any, source: str, target: str) -> None:
        self.losses.append(f"the relation {relation.from_attribute} from {source} to {target}")
