"""Searches a database's history for the items that had a path, and for the last revision of an item."""

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from typing import Any, TypeVar

import transaction
from Acquisition import aq_base
from plone.base.interfaces import IPloneSiteRoot
from raftstorage.ops.plone.content import get_path, is_content, traverse
from raftstorage.ops.plone.errors import Unreadable, detect_unreadable
from raftstorage.proto.tids import Z64, next_tid
from ZODB.broken import Broken
from ZODB.POSException import ReadConflictError
from zope.intid.interfaces import IIntIds

T = TypeVar("T")


@dataclass(frozen=True)
class Revision:
    """An item in the snapshot before the transaction `before`, with the ids that find it in other snapshots."""

    path: str
    before: bytes
    uid: str
    oid: bytes
    intid: int | None
    intids_oid: bytes
    #: None if the catalog is in a mounted database.
    catalog_oid: bytes | None


def get_item(connection: Any, path: str) -> Any:
    return traverse(connection.root()["Application"], path)


def get_catalog(site: Any) -> Any:
    """Return the internal catalog of `site`, or None if it is mounted. Reading `_tree` opens no mount point."""
    return getattr(site._tree["portal_catalog"], "_catalog", None)


def find_cataloged_path(catalog: Any, uid: str) -> str | None:
    record_id = catalog.indexes["UID"]._index.get(uid)
    return None if record_id is None else catalog.paths.get(record_id)


def locate_item(connection: Any, known: Revision) -> str | None:
    """Return the path of an item in the snapshot of `connection`, or None if the item does not exist there.

    Neither of Plone's registries is enough. The catalog can be mounted or incomplete, and an item gets a new
    integer id if an add-on restores it. Both can have stale entries.
    """
    paths = []
    if known.intid is not None and (key := connection.get(known.intids_oid).refs.get(known.intid)) is not None:
        paths.append(key.path)
    if known.catalog_oid is None:
        paths.append(known.path)
    else:
        paths.append(find_cataloged_path(connection.get(known.catalog_oid), known.uid))
    for path in filter(None, paths):
        item = get_item(connection, path)
        if is_content(item) and (item._p_oid == known.oid or item.UID() == known.uid):
            return get_path(item)
    return None


class History:
    """The history of the site at `site_path` in the ZODB database `db`.

    Attributes:
        end: The `before` of the latest snapshot.
        packed: The tid of the last pack. Snapshots before this tid can lack any object.
        gaps: By UID, why `find_last_revision` could not read a snapshot, and so may have missed a revision.
        load_error: Why the installed code could not load the snapshot at which `list_occupants` stopped.
    """

    def __init__(self, db: Any, site_path: str) -> None:
        self.end = next_tid(db.lastTransaction())
        storage = db.storage.base if type(db.storage).__module__ == "zc.zlibstorage" else db.storage
        self.packed: bytes = getattr(storage, "lastPack", lambda: Z64)()
        self.gaps: dict[str, str] = {}
        self.load_error: Unreadable | None = None
        self._db, self._site_path = db, site_path

    @contextmanager
    def open_snapshot(self, before: bytes) -> Iterator[Any]:
        """Yield a historical connection. Its objects may be changed, and the changes are discarded."""
        with closing(self._db.open(transaction.TransactionManager(), before=before)) as connection:
            connection._reader._factory = self._find_class
            try:
                yield connection
            finally:
                connection.transaction_manager.abort()

    def identify_item(self, item: Any) -> Revision:
        site = get_item(item._p_jar, self._site_path)
        intids = site.getSiteManager().getUtility(IIntIds)
        catalog = get_catalog(site)
        return Revision(
            path=get_path(item),
            before=item._p_jar.before,
            uid=item.UID(),
            oid=item._p_oid,
            intid=intids.queryId(item),
            intids_oid=intids._p_oid,
            catalog_oid=None if catalog is None else catalog._p_oid,
        )

    def list_occupants(self, path: str, before: bytes) -> Iterator[Revision]:
        """Yield each item that had `path` before the tid `before`, as it last was there. The latest is first."""
        seen: set[str] = set()

        def find_unseen(connection: Any) -> Revision | None:
            item = get_item(connection, path)
            return self.identify_item(item) if is_content(item) and item.UID() not in seen else None

        try:
            while found := self._search(find_unseen, before, Z64):
                yield found
                seen.add(found.uid)
                before = found.before
        except ReadConflictError:  # a pack has removed the earlier history
            pass
        except Unreadable as error:
            if not isinstance(error.__cause__, KeyError):  # the root or the application did not exist yet
                self.load_error = error

    def find_last_revision(self, known: Revision, before: bytes | None = None) -> Revision:
        """Return the last revision of an item, also if its ids have changed. `before` limits the history."""
        while (last := self.find_last_revisions([known], before)[0]) != known:
            known = last  # its path or ids may find a still later revision
        return last

    def find_last_revisions(self, items: list[Revision], before: bytes | None = None) -> list[Revision]:
        """Return the last revision, at any path, of each item of one snapshot. `before` limits the history.

        The search runs backwards, because an item can have been deleted, recovered and changed since.
        """
        last: dict[Revision, Revision] = {}

        def locate_all(connection: Any) -> bool:
            for known in [each for each in items if each not in last]:
                try:
                    with detect_unreadable():
                        if path := locate_item(connection, known):
                            last[known] = self.identify_item(get_item(connection, path))
                except (ReadConflictError, Unreadable) as error:
                    last[known], self.gaps[known.uid] = known, str(error)
            return len(last) == len(items)

        if items:
            self._search(locate_all, before or self.end, items[0].before)
        return [last.get(each, each) for each in items]

    def find_in_other_site(self, last: Revision) -> str | None:
        """Return the path in a sibling site to which an item was moved after its `last` revision, or None."""
        with self.open_snapshot(min(self.end, next_tid(last.before))) as connection:
            container, _, own_name = self._site_path.rpartition("/")
            # Another site's damage must not prevent a recovery. Reading the state opens no mount point.
            for name, site in aq_base(get_item(connection, container)).__getstate__().items():
                if name == own_name or not IPloneSiteRoot.implementedBy(type(site)):
                    continue
                with suppress(Unreadable), detect_unreadable():
                    path = find_cataloged_path(get_catalog(site), last.uid)
                    if path and get_item(connection, path)._p_oid == last.oid:
                        return path
        return None

    def _find_class(self, connection: Any, module: str, name: str) -> Any:
        """Use ZODB's placeholder for a missing class. With Zope's, a record with an instance fails to load."""
        found = self._db.classFactory(connection, module, name)
        is_missing = isinstance(found, type) and issubclass(found, Broken)
        return type(name, (Broken,), {"__module__": module}) if is_missing else found

    def _search(self, find: Callable[[Any], T], before: bytes, stop: bytes) -> T | None:
        """Return the first true result of `find`, in the snapshots from `before` back to just after `stop`."""
        while before > stop:
            with detect_unreadable(), self.open_snapshot(before) as connection:
                connection.cacheMinimize()
                if found := find(connection):
                    return found
                # The result stays the same back to the latest change of any object that `find` has read.
                before = max((each._p_serial for _, each in connection._cache.lru_items()), default=stop)
        return None
