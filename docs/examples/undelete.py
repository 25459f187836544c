"""Recovers a deleted Plone page or folder, and keeps all later edits. The site can keep running.

    zconsole run instance/etc/zope.conf undelete.py /Plone/news/reports [--commit]

The item is copied from the last moment at which it existed, together with what Plone removed elsewhere: versions,
comments, relations, redirects and catalog entries. No events are sent, so no content rule runs.
"""

# ruff: noqa: T201 - this script prints its report

import argparse
import importlib.metadata
import inspect
import io
import logging
import pickle
import shutil
import sys
import uuid
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing
from datetime import datetime
from typing import Any

import transaction
import ZODB
from Acquisition import aq_base, aq_parent
from OFS.interfaces import IApplication
from persistent import Persistent
from plone.app.contentrules.rule import insert_assignment
from plone.app.linkintegrity.handlers import modifiedContent
from plone.app.redirector.interfaces import IRedirectionStorage
from plone.base.interfaces import IPloneSiteRoot
from plone.contentrules.engine.interfaces import IRuleStorage
from plone.dexterity.interfaces import IDexterityContent
from Products.CMFCore.indexing import getQueue, processQueue
from Products.CMFUid.interfaces import IUniqueIdGenerator
from raftstorage.client import BackupStorage
from zc.relation.interfaces import ICatalog
from ZODB.blob import Blob
from ZODB.DB import getTID
from ZODB.POSException import ConflictError, POSKeyError, ReadConflictError, StorageError
from ZODB.TimeStamp import TimeStamp
from zope.component import getUtility
from zope.component.hooks import setSite
from zope.globalrequest import setRequest
from zope.intid.interfaces import IIntIds
from zope.keyreference.interfaces import IKeyReference

#: This script uses private attributes, which any other minor version of Plone may have changed.
TESTED_PLONE_VERSIONS = ("6.1", "6.2")
MAX_COMMIT_ATTEMPTS = 10
#: The attribute whose value all translations of an item share, with plone.app.multilingual.
TRANSLATION_GROUP = "_plone.tg"

is_content = IDexterityContent.providedBy


class Refusal(Exception):
    """The item cannot be recovered as requested."""


def get_path(item: Any) -> str:
    return "/".join(item.getPhysicalPath())


def get_annotation(item: Any, key: str) -> Any:
    return getattr(aq_base(item), "__annotations__", {}).get(key, {})


def traverse(item: Any, path: str) -> Any:
    """Follow `path` without acquisition or redirects. Return None if nothing is there."""
    for name in filter(None, path.split("/")):
        item = item._getOb(name, None) if hasattr(aq_base(item), "_getOb") else None
    return item


def walk(item: Any) -> Iterator[Any]:
    """Yield a content item and all content below it."""
    yield item
    for child in item.objectValues() if item.isPrincipiaFolderish else ():
        if is_content(child):
            yield from walk(child)


def find_site(app: Any, path: str) -> Any:
    """Return the Plone site that `path` leads into."""
    site, item = None, app
    for name in path.split("/"):
        if (item := traverse(item, name)) is None:
            break
        if item._p_jar is not app._p_jar:
            raise Refusal(f"{get_path(item)} is in a mounted database, whose history this script cannot search")
        if IPloneSiteRoot.providedBy(item):
            site = item
    if site is None or site is item:
        raise Refusal("the path is not below a Plone site. Begin it with the site's id, as in /Plone/news")
    return site


def find_deleted(db: ZODB.DB, path: str, current: Any, at: datetime | None) -> Any:
    """Return the last item that was at `path`, other than `current`, or None if the history has no such item.

    The caller must close the item's historical connection.
    """
    current_uid = current.UID() if is_content(current) else None
    before = getTID(db.lastTransaction(), None)
    if at is not None:
        before = min(before, getTID(at, None))
    while True:
        with ExitStack() as cleanup:
            past = cleanup.enter_context(closing(db.open(transaction.TransactionManager(), before=before)))
            past.cacheMinimize()
            try:
                item = traverse(past.root()["Application"], path)
                if is_content(item) and item.UID() != current_uid:
                    cleanup.pop_all()
                    return item
            except (KeyError, ReadConflictError):  # the history begins here
                return None
            # The result stays the same back to the latest change of any object that the traversal has read.
            before = max(each._p_serial for _, each in past._cache.lru_items())


class Copier:
    """Copies persistent objects and their blobs, and refuses to follow a reference to other content.

    The copies are new objects, so a pack that collects the originals cannot damage them.

    Args:
        uids: The UIDs of the content that may be copied.
        existing: Pairs of a historical object and the live object that replaces it in the copies.

    Attributes:
        lost_files: For each blob without a file, the id of the item that it belongs to. Its copy is empty.
    """

    def __init__(self, uids: set[str], existing: Iterable[tuple[Any, Any]]) -> None:
        self.lost_files: list[str] = []
        self._uids = uids
        self._copies = {aq_base(old)._p_oid: aq_base(new) for old, new in existing}
        self._pending: list[tuple[Any, str]] = []

    def copy(self, original: Any, owner: str) -> Any:
        """Return the copy of `original`, which belongs to the item with the id `owner`."""
        oid = self._schedule(aq_base(original), owner)
        while self._pending:
            old, owner = self._pending.pop()
            (self._copy_file if isinstance(old, Blob) else self._copy_state)(old, owner)
        return self._copies[oid]

    def _schedule(self, old: Any, owner: str) -> bytes | None:
        """Create an empty copy of a persistent object, unless it has one. Return the oid, or None for a value."""
        if not isinstance(old, Persistent):
            return None
        if old._p_oid in self._copies:
            return old._p_oid
        if isinstance(old, Blob):  # the other tests would load the blob, whose file may be lost
            copy = Blob()
        elif IApplication.providedBy(old) or (is_content(old) and old.UID() not in self._uids):
            raise Refusal(
                f"{owner} refers directly to {old!r}, which would be duplicated. Restore a copy of the site, and "
                "take the content from there"
            )
        else:
            copy, owner = type(old).__new__(type(old)), old.getId() if is_content(old) else owner
        self._copies[old._p_oid] = copy
        self._pending.append((old, owner))
        return old._p_oid

    def _copy_state(self, old: Any, owner: str) -> None:
        old._p_activate()
        data = io.BytesIO()
        pickler = pickle.Pickler(data)
        pickler.persistent_id = lambda each: self._schedule(each, owner)
        pickler.dump(old.__getstate__())
        unpickler = pickle.Unpickler(io.BytesIO(data.getvalue()))  # noqa: S301 - pickled just above
        unpickler.persistent_load = self._copies.__getitem__
        self._copies[old._p_oid].__setstate__(unpickler.load())

    def _copy_file(self, old: Blob, owner: str) -> None:
        with self._copies[old._p_oid].open("w") as target:
            try:
                with old.open() as source:
                    shutil.copyfileobj(source, target)
            except POSKeyError:
                self.lost_files.append(owner)


class Recovery:
    """Copies the historical item `old` into the live `site`, in the current transaction.

    Attributes:
        recovered: The paths of the recovered items.
        losses: Descriptions of what could not be recovered.
    """

    def __init__(self, site: Any, old: Any) -> None:
        self.recovered: list[str] = []
        self.losses: list[str] = []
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
            if (found := self._find_live(UID=old.UID())) is not None:
                raise Refusal(f"{get_path(old)} is not deleted: it is now at {get_path(found)}")
        parent, name = self._choose_destination(destination)
        copier = Copier(self._uids, self._list_existing(parent))
        copy = copier.copy(self._old, name)
        copy.id = name
        parent._setObject(name, copy, set_owner=False, suppress_events=True)
        self._restore_position(parent, name)

        # Relations need the integer ids of all items, and the catalog needs the relations.
        pairs = list(zip(self._old_items, walk(parent[name]), strict=True))
        for old, new in pairs:
            self._register(self._old_intids.getId(old), new)
            self._restore_versions(new, copier)
            self._restore_redirects(old, new)
            self._restore_rules(new)
            self._detach_replaced_translation(new)
            self._share_assets(new)
        for old, new in pairs:
            self._restore_outgoing_relations(old, new, copier)
        for _, new in pairs:
            self._index(new)
        for old, new in pairs:
            self._restore_incoming_relations(old, new)
        processQueue()
        self.recovered = [get_path(new) for _, new in pairs]
        self.losses += [f"a file of {owner}, which is now empty" for owner in copier.lost_files]

    def _find_live(self, **query: object) -> Any:
        catalog = self._site.portal_catalog
        for path in [brain.getPath() for brain in catalog.unrestrictedSearchResults(**query)]:
            if (found := traverse(self._site.getPhysicalRoot(), path)) is not None:
                return found
            catalog.uncatalog_object(path)  # a deletion can leave a stale entry
        return None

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
            parent = self._site if is_top_level else self._find_live(UID=old_parent.UID())
            if parent is None:
                raise Refusal(f"its parent {get_path(old_parent)} is deleted too. Recover that first, or use --to")
        if name in parent or hasattr(aq_base(parent), name):
            raise Refusal(f"{get_path(parent)}/{name} is in use. Rename that item, or use --to")
        return parent, name

    def _list_existing(self, parent: Any) -> Iterator[tuple[Any, Any]]:
        """Yield the objects outside the item that it may refer to, each with its live counterpart."""
        old_site, site = self._old_site, self._site
        for name, tool in old_site._tree.items():  # objectItems() would open a mounted catalog
            if name in site._tree and not is_content(tool):
                yield tool, site._tree[name]
        yield old_site, site
        yield old_site.getSiteManager(), site.getSiteManager()
        yield old_site.portal_historiesstorage._getZVCRepo(), site.portal_historiesstorage._getZVCRepo()
        yield aq_parent(self._old), parent

    def _restore_position(self, parent: Any, name: str) -> None:
        """Put the item after the last of its former predecessors, and make it the default page if it was."""
        old_parent, old_name = aq_parent(self._old), self._old.getId()
        if parent.UID() != old_parent.UID():
            return
        siblings = list(old_parent.objectIds())
        earlier = [each for each in siblings[: siblings.index(old_name)] if each in parent]
        if hasattr(ordering := parent.getOrdering(), "moveObjectToPosition"):
            position = parent.getObjectPosition(earlier[-1]) + 1 if earlier else 0
            ordering.moveObjectToPosition(name, position, suppress_events=True)
        if getattr(aq_base(old_parent), "default_page", None) == old_name and not parent.getDefaultPage():
            if getattr(aq_base(parent), "layout", None) == getattr(aq_base(old_parent), "layout", None):
                parent.setDefaultPage(name)
            else:
                self.losses.append(f"the default page setting of {get_path(parent)}, which now has another view")

    def _register(self, intid: int, new: Any) -> None:
        """Give an item or a relation its former integer id, by which relations refer to it."""
        if (key := self._intids.refs.get(intid)) is not None:  # Plone leaves the ids of deleted relations behind
            if is_content(new) or type(key.object) is not type(new):
                raise Refusal(
                    f"its integer id {intid} is in use again. Restore a copy of the site, and take the content "
                    "from there"
                )
            del self._intids.ids[key]
        self._site._p_jar.add(aq_base(new))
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
        if (other := self._find_live(cmf_uid=history_id)) is not None and other.UID() != new.UID():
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
        if (other := self._find_live(TranslationGroup=group, Language=new.Language())) is not None:
            setattr(new, TRANSLATION_GROUP, uuid.uuid4().hex)
            self.losses.append(f"the translations of {get_path(new)}, which now belong to {get_path(other)}")

    def _share_assets(self, new: Any) -> None:
        """Make a language-independent folder (LIF) share its contents with the other languages again."""
        if new.portal_type != "LIF" or new.objectCount() or (other := self._find_live(portal_type="LIF")) is None:
            return
        for name in ("_tree", "_count", "_mt_index", "__annotations__"):
            setattr(new, name, getattr(aq_base(other), name))
        for item in walk(new):  # the catalog has an entry for each asset in each language
            self._index(item)

    def _index(self, new: Any) -> None:
        getQueue().index(new)  # indexObject() would change the modification date
        if get_annotation(new, "plone.app.discussion:conversation"):
            for comment in new.unrestrictedTraverse("++conversation++default").values():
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


def open_backup(live: ZODB.DB, options: argparse.Namespace) -> ZODB.DB:
    try:
        storage = BackupStorage(options.backup, at=options.at, storage=options.storage)
    except (StorageError, ValueError) as error:
        raise Refusal(str(error).rstrip(".")) from None
    if type(live.storage).__module__ == "zc.zlibstorage":
        storage = type(live.storage)(storage)
    db = ZODB.DB(storage, database_name=live.database_name)
    db.classFactory = live.classFactory  # the ZODB of Plone 6.1 has no argument for this
    return db


def check_version() -> None:
    version = importlib.metadata.version("Products.CMFPlone")
    if ".".join(version.split(".")[:2]) not in TESTED_PLONE_VERSIONS:
        raise Refusal(
            f"this script uses Plone's private attributes, and was not tested with Plone {version}. Try it on a "
            "copy of the site first, with --allow-untested"
        )


def recover(site: Any, old: Any, options: argparse.Namespace) -> Recovery:
    """Run the recovery in one transaction, which is repeated after a conflict, and aborted for a preview."""
    variables = dict(site.REQUEST.other)
    try:
        for attempt in transaction.manager.attempts(MAX_COMMIT_ATTEMPTS):
            # The catalog caches results on the request, and those of an aborted attempt are wrong.
            site.REQUEST.other = dict(variables)
            with attempt as current:
                current.note(f"undelete {options.path}")
                recovery = Recovery(site, old)
                recovery.run(options.to)
                if not options.commit:
                    transaction.abort()
    except ConflictError as error:
        raise Refusal(
            f"all {MAX_COMMIT_ATTEMPTS} attempts conflicted with other commits ({error}). Run the script again "
            "while fewer editors save"
        ) from None
    return recovery


def undelete(app: Any, options: argparse.Namespace) -> None:
    if not options.allow_untested:
        check_version()
    site = find_site(app, options.path)
    setSite(site)
    with ExitStack() as cleanup:
        db = app._p_jar.db()
        if options.backup:
            db = cleanup.enter_context(closing(open_backup(db, options)))
        current = traverse(app, options.path)
        setRequest(None)  # Dexterity would cache objects of closed connections on the request
        logging.getLogger("ZODB.Connection").disabled = True  # it logs an error where the history begins
        old = find_deleted(db, options.path, current, options.at)
        logging.getLogger("ZODB.Connection").disabled = False
        setRequest(app.REQUEST)
        if old is None and options.backup:
            raise Refusal("the backup has no deleted item there. Check the path, or give an earlier --at")
        if old is None:
            raise Refusal("the history has no deleted item there. Check the path. After a pack, use --backup")
        cleanup.callback(old._p_jar.close)
        cleanup.callback(old._p_jar.transaction_manager.abort)  # some of Plone's getters create missing objects
        moment = str(TimeStamp(old._p_jar.before))
        recovery = recover(site, old, options)
    print(f"Items as they were before {moment} UTC:", *recovery.recovered, sep="\n  ")
    if recovery.losses:
        print("Not recovered:", *recovery.losses, sep="\n  ")
    print("Committed." if options.commit else "Nothing was changed. To recover these items, add --commit.")


def main(app: Any, arguments: list[str]) -> None:
    parser = argparse.ArgumentParser(
        "undelete.py", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("path", help="the item's path when it was deleted, including the site's id")
    parser.add_argument("--commit", action="store_true", help="recover the item, instead of showing a preview")
    parser.add_argument("--to", metavar="PATH", help="a new path for the item, including the site's id")
    parser.add_argument(
        "--at",
        metavar="TIME",
        type=datetime.fromisoformat,
        help="search backwards from this time, such as 2026-12-22T10:41, in UTC unless it has a time zone",
    )
    parser.add_argument("--backup", metavar="LOCATION", help="read this backup instead of the history")
    parser.add_argument("--storage", metavar="NAME", default="", help="the database's name in the backup")
    parser.add_argument("--allow-untested", action="store_true", help="run on an untested version of Plone")
    options = parser.parse_args(arguments)
    if options.storage and not options.backup:
        parser.error("--storage requires --backup")
    try:
        undelete(app, options)
    except Refusal as refusal:
        sys.exit(f"Cannot recover {options.path}: {refusal}. Nothing was changed.")


if __name__ == "__main__":
    # zconsole and buildout's `bin/instance run` put different arguments before the script's name.
    script_position = sys.argv.index(inspect.getfile(main))
    main(globals()["app"], sys.argv[script_position + 1 :])
