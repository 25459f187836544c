"""A feed of changes: every transaction that was committed, in order and without a gap."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from functools import cached_property
from itertools import chain, islice
from typing import Any, NamedTuple, Self

from persistent.TimeStamp import TimeStamp
from raftstorage.proto.tids import Z64, after
from transaction.interfaces import TransientError

from ..zodb import POSException
from .links import Graph, relinked
from .past import text_of

log = logging.getLogger(__name__)

#: The feed looks so often for changes that nothing tells it: mostly other processes' commits to a RelStorage.
LOOK_SECONDS = 1.0
#: Transactions that are read at once from a storage of ZODB's.
PAGE = 100


class _Transaction(NamedTuple):
    tid: bytes
    time: datetime
    user: str
    description: str
    oids: Sequence[bytes]


class Change(_Transaction):
    """A transaction. `added`, `deleted`: oids of the objects that the root leads to since then, and no more; for
    a feed that was asked for them."""

    added: Sequence[bytes]
    deleted: Sequence[bytes]
    _storage: Any = None

    @property
    def changed(self) -> Sequence[bytes]:
        """Oids of the objects that it has stored. The deletion of an object changes those that referred to it."""
        return self[4]

    @cached_property
    def oids(self) -> Sequence[bytes]:
        """`changed`, and the objects that these refer to no more, or only since then: deleted ones, above all. It
        reads what they were, unless they are known. ChangesLost: a pack has removed that."""
        more, has_new = relinked(self._storage, self.tid, self.changed)
        if has_new and hasattr(self._storage, "lastPack") and (packed := self._storage.lastPack()) >= self.tid:
            raise _packed(packed)
        return [*self.changed, *more]

    def __getattr__(self, name: str) -> Any:
        if name in ("added", "deleted"):
            raise AttributeError(f"`changes(deleted=True)` finds what was {name}", name=name, obj=self)
        raise AttributeError(f"a change has no {name!r}", name=name, obj=self)


class ChangesLost(POSException.POSError):
    """The database does not have all changes any more that come next: a pack has removed some, or the nodes were
    set back to an older copy.

    `since`: the feed is whole from this transaction on. Read anew what hangs on it, and go on from there.
    """

    def __init__(self, why: str, since: bytes) -> None:
        super().__init__(f"{why}. The changes are whole since transaction {since.hex()}")
        self.since = since


class Feed:
    """Made by `Database.changes`, for `for` or `async for`; for one reader at a time.

    `since`: the transaction that it gave last. With this a later feed goes on here.
    """

    def __init__(self, storage: Any, since: bytes, *, is_tid: bool, waits: bool, deleted: bool = False):
        self.since = since
        self._shared = storage
        self._finds_deleted = deleted
        self._graph: Graph | None = None  # as of `_read_to`
        self._storage = storage.new_instance() if hasattr(storage, "poll_invalidations") else storage
        self._is_own = self._storage is not storage
        self._waits = waits
        self._read_to = self._up_to = since
        self._is_tid = is_tid  # `_read_to` is that of a transaction, not only a time
        self._page: deque[Change] = deque()  # read, but not given yet
        self._pages: Iterator[list[Change]] | None = None
        self._closed = False
        self._news = threading.Event()
        self._reading: asyncio.Future[bool] | None = None
        self._wake: Callable[[], object] = lambda: None

    def close(self) -> None:
        """Ends the feed, from any thread: its reader gets nothing more."""
        if not self._closed:
            self._closed = True
            self.missed()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # ---- reading -----------------------------------------------------------------------------------------

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        while not self._page and not self._closed:
            self._news.clear()
            if not self._read():
                if not self._waits:
                    break
                self._news.wait(LOOK_SECONDS)
        found = self._next()
        if found is None:
            raise StopIteration
        return found

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        loop, news = asyncio.get_running_loop(), asyncio.Event()
        self._wake = lambda: loop.call_soon_threadsafe(news.set)
        while not (self._page and "oids" in vars(self._page[0])) and not self._closed:
            news.clear()
            if self._reading is None:
                self._reading = asyncio.ensure_future(asyncio.to_thread(self._read))
            try:
                found = await asyncio.shield(self._reading)  # a reader that is cancelled meanwhile may come again
            finally:
                if self._reading.done():
                    self._reading = None
            if not found:
                if not self._waits:
                    break
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(news.wait(), LOOK_SECONDS)
        change = self._next()
        if change is None:
            raise StopAsyncIteration
        return change

    def _next(self) -> Change | None:
        if self._closed or not self._page:
            self._release()
            return None
        found = self._page.popleft()
        self.since = found.tid
        return found

    def _release(self) -> None:
        """Called by the reader, at the end."""
        self.close()
        self._pages = None
        if self._is_own:
            self._is_own = False
            self._storage.release()

    def _read(self) -> bool:
        """Reads a page; if there is one, what its first change would read when it is asked for its oids. False:
        there is nothing new, or no server to ask."""
        try:
            if self._page:
                return self._page[0].oids is not None
            if self._finds_deleted and self._graph is None:
                self._graph = Graph(self._shared, self._read_to)
            if self._pages is None:
                # A DemoStorage has a storage of that name.
                last, is_cluster = self._last(), callable(getattr(self._storage, "changes", None))
                # A cluster that was set back to a copy is behind, too.
                if last == self._read_to or (last < self._read_to and not (is_cluster and self._is_tid)):
                    return False
                self._up_to = max(last, self._read_to)
                read = _of_cluster if is_cluster else _of_storage
                self._pages = read(self._storage, self._read_to, self._up_to, self._is_tid)
            page = next(self._pages, None)
            for change in page or ():
                change._storage = self._shared
                if self._graph is not None:
                    graph, self._graph = self._graph, None  # unless it can follow
                    change.added, change.deleted = graph.follow(change.tid, change.changed)
                    change.oids = list({*change.changed, *change.added, *change.deleted})
                    self._graph = graph
                self._read_to, self._is_tid = change.tid, True
                self._page.append(change)
        except Exception as error:
            self._pages = None
            if self._closed:  # and its storage, perhaps
                return False
            if not self._waits or not isinstance(error, TransientError):
                raise
            log.warning("the feed of changes waits at %s: %s", self._read_to.hex(), error)
            return False
        if page is None:
            self._pages = None
            return self._waits and self._up_to < self._last()
        return True

    def _last(self) -> bytes:
        """The newest transaction that a connection could see now."""
        if self._is_own:
            self._storage.sync()
            self._storage.poll_invalidations()
        elif not self._waits and hasattr(self._storage, "hear_all"):
            self._storage.hear_all()
        last: bytes = self._storage.lastTransaction()
        return last

    # ---- what the storage tells: see `mvcc.Listener` --------------------------------------------------

    def changed(self, tid: bytes, oids: Iterable[bytes]) -> None:
        self.missed()

    def missed(self) -> None:
        self._news.set()
        with contextlib.suppress(RuntimeError):  # the reader's loop is closed
            self._wake()


def _of_cluster(storage: Any, since: bytes, last: bytes, is_tid: bool) -> Iterator[list[Change]]:
    """Pages of what came after `since`, up to `last`; perhaps empty ones. ChangesLost."""
    expects = is_tid and since != Z64
    begun: Change | None = None  # its other oids come with the next page
    for page in storage.changes(since if expects else after(since), last):
        found = [] if begun is None else [begun]
        for each in page.transactions:
            if not (found and found[-1].tid == each.tid):
                found.append(_change(each, []))
            found[-1].changed.extend(record.oid for record in each.records)  # type: ignore[attr-defined]
        packed = page.packed or storage.lastPack()  # older nodes do not say it
        if packed > since:
            raise _packed(packed)
        if expects and packed < since and not (found and found[0].tid == since):
            break
        expects = False
        begun = found.pop() if page.position > 0 else None
        yield [change for change in found if change.tid > since]
    if expects:
        raise ChangesLost(
            f"there is no transaction {since.hex()}: the nodes were set back to an older copy, another site "
            "has taken over without it, or it is another database's",
            storage.lastPack(),
        )


def _of_storage(storage: Any, since: bytes, last: bytes, is_tid: bool) -> Iterator[list[Change]]:
    """The same of any storage of ZODB's, by the marks that a pack leaves. If it has left none, the objects that
    were changed are gone, too."""
    transactions = iter(storage.iterator(after(since), last))
    packed_to = getattr(storage, "_last_pack", None) or Z64  # a MappingStorage does not mark all

    def is_packed(transaction: Any) -> bool:
        return transaction.status in ("p", b"p") or transaction.tid <= packed_to

    while True:
        page: list[Change] = []
        try:
            for each in islice(transactions, PAGE):
                if is_packed(each):
                    raise _packed(max(one.tid for one in chain([each], transactions) if is_packed(one)))
                page.append(_change(each, tuple(dict.fromkeys(record.oid for record in each))))
        except RuntimeError:  # a MappingStorage was changed meanwhile
            transactions = iter(storage.iterator(after(page[-1].tid if page else since), last))
        else:
            if not page:
                return
        if page:
            since = page[-1].tid
            yield page


def _packed(tid: bytes) -> ChangesLost:
    return ChangesLost("a pack has removed changes that the feed would give next", tid)


def _change(transaction: Any, oids: Sequence[bytes]) -> Change:
    tid = transaction.tid
    return Change(
        tid,
        datetime.fromtimestamp(TimeStamp(tid).timeTime(), UTC),
        text_of(transaction.user),
        text_of(transaction.description),
        oids,
    )
