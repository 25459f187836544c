"""Builds the response to ReadTransactions: one page of the committed transactions.

A page is read in slices, between which the event loop runs. It ends at the first of these:

- The scan reaches `request.stop`, or the latest transaction.
- The page is full: its bytes are used up, or it is not empty and `MAX_PAGE_SECONDS` have passed.
- A slice begins with a transaction that has a record too large for any response, and the client cannot load that
  record separately. If the page has no earlier transaction, the request is refused.

A page may thus end inside a transaction, and the response says where to continue. A client that does not
set `in_pieces` cannot continue there: see `_keep_transactions_whole`. Finally, `_add_packs` shortens a page whose
pack events do not fit. `more` in the response says whether the client must ask for another page.
"""

from __future__ import annotations

from collections.abc import Awaitable, Generator, Iterator
from contextlib import suppress

from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.reads.reader import MAX_ID
from raftstorage.node.engine.types import EngineError, ScanPosition, append_page
from raftstorage.node.service.reads.handlers import (
    MAX_PAGE_BYTES,
    PAGE_BYTES,
    SLICE_BYTES,
    Steps,
    refuse_omitted,
    too_large,
)
from raftstorage.node.service.reads.warming import MAX_COLD_SLICE_RECORDS, RecordWarmer
from raftstorage.proto import BLOB_CHUNK_BYTES
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64, previous_tid
from raftstorage.proto.transport.channels import MAX_MESSAGE_BYTES

#: A page of transactions ends after this time, unless it is empty. After 2 s, a client asks another node as well.
MAX_PAGE_SECONDS = 1.0
#: The serialized size of `CommittedTransaction.transaction_id`.
TRANSACTION_ID_BYTES = 18


class _RequestRefused(Exception):
    """The page cannot be sent. `event` is the failure that the client gets instead."""

    def __init__(self, event: pb.Event) -> None:
        super().__init__()
        self.event = event


def read_transactions(engine: Engine, request: pb.ReadTransactions, max_bytes: int = MAX_MESSAGE_BYTES) -> Steps:
    page = _Page(engine, request, max_bytes)
    try:
        while (start := page.next_start) is not None and not page.is_full:
            yield from page.warm(start)
            yield from page.read_slice(start)
        if not request.in_pieces:
            yield from _keep_transactions_whole(engine, request, page, max_bytes)
    except _RequestRefused as refusal:
        return refusal.event
    return page.finish()


class _Page:
    """The transactions of one response, while they are read."""

    def __init__(self, engine: Engine, request: pb.ReadTransactions, max_response_bytes: int) -> None:
        self._engine = engine
        self._request = request
        self._budget = engine.state.time_budget
        self._deadline = self._budget.clock() + MAX_PAGE_SECONDS
        self._max_record_bytes = SLICE_BYTES if request.leaves_large else max_response_bytes
        self._max_blob_bytes = BLOB_CHUNK_BYTES if request.with_small_blobs and request.in_pieces else 0
        self.transactions: list[pb.CommittedTransaction] = []
        # The position after the page, or None if the scan has reached its end.
        self._position: ScanPosition | None = ScanPosition(request.start.rjust(8, b"\0"), request.position)
        #: Negative if the page has exceeded its size.
        self.free_bytes = min(request.max_bytes or PAGE_BYTES, MAX_PAGE_BYTES)
        self._is_before_oversized_record = False
        self._last_tid_at_scan = engine.last_tid
        self._warmer: RecordWarmer | None = None
        self._blob_bytes = 0
        self._ids: dict[bytes, bytes] = {}  # by tid
        self._resume_ids_at: int | None = None

    @property
    def next_start(self) -> ScanPosition | None:
        """Where the next slice begins, or None if the page cannot grow even though it may have room."""
        return None if self._is_before_oversized_record else self._position

    @property
    def is_full(self) -> bool:
        return self.free_bytes <= 0

    @property
    def ends_mid_transaction(self) -> bool:
        return self._position is not None and self._position.skip > 0

    def warm(self, start: ScanPosition) -> Iterator[Awaitable[object] | None]:
        """If the store has proved cold, wait until threads have read the records at `start` into the caches."""
        if self._warmer is not None:
            yield from self._warmer.advance(start, self._deadline - self._budget.clock())

    def read_slice(self, start: ScanPosition) -> Iterator[None]:
        """Add the slice at `start`, which must be `next_start`, to the page. Raises _RequestRefused."""
        scanned, end = self._scan(start)
        self._start_warmer_if_cold(scanned)
        if refusal := self._refuse_oversized_record(scanned):
            if all(each.tid == scanned[0].tid for each in self.transactions):
                raise _RequestRefused(refusal)
            self._is_before_oversized_record = True  # the earlier transactions still fit
            return
        yield from self._add_blobs_and_ids(scanned)
        self.free_bytes -= sum(
            each.ByteSize() + sum(record.omitted_size for record in each.records) for each in scanned
        )
        if self._request.only_local_blobs:
            yield from _keep_local_blobs(self._engine, scanned)
        if self.transactions:
            append_page(self.transactions, scanned, start.skip)
        else:
            self.transactions += scanned
        self._position = end
        if self.transactions and self._budget.clock() > self._deadline:
            self.free_bytes = min(self.free_bytes, 0)  # the page counts as full
        if end is not None:
            yield None

    def _scan(self, start: ScanPosition) -> tuple[list[pb.CommittedTransaction], ScanPosition | None]:
        """Return the transactions of the slice at `start`, and the position after them."""
        slice_bytes = SLICE_BYTES if self.is_full else min(self.free_bytes, SLICE_BYTES)
        scanned, end = self._engine.reader.transactions(
            start.tid,
            self._request.stop or None,
            slice_bytes,
            start.skip,
            only_oids=self._request.only_oids,
            max_data_bytes=self._max_record_bytes,
            max_blob_bytes=self._max_blob_bytes,
        )
        self._last_tid_at_scan = self._engine.last_tid
        return scanned, end

    def _start_warmer_if_cold(self, scanned: list[pb.CommittedTransaction]) -> None:
        is_cold = self._budget.is_spent() and sum(len(each.records) for each in scanned) < MAX_COLD_SLICE_RECORDS
        if is_cold and self._warmer is None and not self._request.only_oids:
            self._warmer = RecordWarmer(self._engine, self._request.stop or None)

    def _refuse_oversized_record(self, scanned: list[pb.CommittedTransaction]) -> pb.Event | None:
        """Return a refusal if a slice's first transaction lacks data that the client cannot load separately."""
        if self._request.leaves_large or not scanned:
            return None
        return refuse_omitted(scanned[0].records, self._max_record_bytes)

    def _add_blobs_and_ids(self, scanned: list[pb.CommittedTransaction]) -> Iterator[None]:
        """Add a slice's small blobs, and reserve room for its transaction ids, which `finish` fills in."""
        if self._max_blob_bytes:
            self._blob_bytes += yield from _add_blob_data(self._engine, scanned, self._max_blob_bytes)
        if self._request.with_ids and scanned:
            self._resume_ids_at = yield from self._engine.reader.read_transaction_ids(
                scanned[0].tid, scanned[-1].tid, self._ids, self._resume_ids_at
            )
            self.free_bytes -= TRANSACTION_ID_BYTES * len(scanned)

    def drop_last_transaction(self) -> None:
        """Leave the last transaction, or the part of it that was read, to the next page."""
        dropped = self.transactions.pop()
        self.free_bytes += dropped.ByteSize()
        self._position = ScanPosition(dropped.tid)

    def finish(self) -> pb.Event:
        """Return the response."""
        if self._ids:
            for each in self.transactions:
                each.transaction_id = self._ids.get(each.tid, b"")
        event = pb.Event()
        response = event.transactions  # filled in place, because assigning a submessage copies it
        response.more = self._position is not None or self._is_overtaken()
        response.packed = max(self._engine.packed_tid, Z64)
        response.blob_bytes = self._blob_bytes
        if self._request.in_pieces and self._position is not None and self._position.skip:
            response.next, response.position = self._position
        response.transactions.extend(self.transactions)
        if self._request.HasField("pack_events_after"):
            _add_packs(self._engine, self._request, response)
        return event

    def _is_overtaken(self) -> bool:
        """Return whether requested commits arrived after the last scan, while the blobs or ids were read.

        The response must then announce another page, so that their pack events do not overtake them.
        """
        last_requested = min(self._engine.last_tid, self._request.stop or MAX_ID)
        return bool(self.transactions) and self._last_tid_at_scan < last_requested


def _keep_transactions_whole(
    engine: Engine, request: pb.ReadTransactions, page: _Page, max_bytes: int
) -> Iterator[Awaitable[object] | None]:
    """End a page between two transactions, for a client that cannot accept a split transaction.

    A page with a single transaction grows until that transaction is complete. A page with several transactions
    shrinks until they are complete and fit. Raises _RequestRefused if the single transaction exceeds `max_bytes`.
    """
    is_measured = False
    while (start := page.next_start) is not None and page.ends_mid_transaction and len(page.transactions) == 1:
        yield from page.warm(start)
        if not is_measured:
            size = yield from _measure_rest(engine, request, start, page.transactions[0].ByteSize(), max_bytes)
            if size > max_bytes:
                raise _RequestRefused(too_large(f"transaction {start.tid.hex()}", size, max_bytes))
            is_measured = True
        yield from page.read_slice(start)
    while len(page.transactions) > 1 and (page.ends_mid_transaction or page.free_bytes < 0):
        page.drop_last_transaction()


def _measure_rest(
    engine: Engine, request: pb.ReadTransactions, start: ScanPosition, size: int, max_bytes: int
) -> Generator[None, None, int]:
    """Add the rest of the transaction at `start` to `size`, without keeping it. Stops beyond `max_bytes`."""
    position: ScanPosition | None = start
    while position is not None and position.skip and size <= max_bytes:
        page, position = engine.reader.transactions(
            start.tid,
            start.tid,
            SLICE_BYTES,
            position.skip,
            only_oids=request.only_oids,
            max_data_bytes=SLICE_BYTES,
        )
        for each in page:
            size += sum(one.ByteSize() + (0 if request.leaves_large else one.omitted_size) for one in each.records)
        yield
    return size


def _add_blob_data(
    engine: Engine, page: list[pb.CommittedTransaction], max_bytes: int
) -> Generator[None, None, int]:
    """Add the blobs of at most `max_bytes` to their records, and return their total size.

    An offloaded or corrupt blob is left to the client's download, which can use the blob store or another replica.
    """
    total = 0
    for each in page:
        for record in each.records:
            if record.HasField("blob") and record.blob.size <= max_bytes:
                if engine.state.time_budget.is_spent():
                    yield
                try:
                    data = engine.blobs.load_blob(record.oid, each.tid, 0, max_bytes)[0]
                except KeyError:  # a pack has removed the revision since the page was read
                    continue
                except EngineError as error:
                    with suppress(EngineError):  # an embedded node fails at the download
                        engine.report_failed_read(error)
                    continue
                if isinstance(data, bytes):
                    record.blob_data = data
                    total += len(data)
    return total


def _keep_local_blobs(engine: Engine, page: list[pb.CommittedTransaction]) -> Generator[None, None, None]:
    """Reduce a page to the oids and blobs of the records whose blobs are not offloaded."""
    for each in page:
        local = []
        for record in each.records:
            if record.blob.size:
                if engine.state.time_budget.is_spent():
                    yield
                if engine.offloading.has_local_blob(record.oid, each.tid):
                    local.append(pb.StoredRecord(oid=record.oid, blob=record.blob))
        each.CopyFrom(pb.CommittedTransaction(tid=each.tid, records=local))


def _add_packs(engine: Engine, request: pb.ReadTransactions, response: pb.Transactions) -> None:
    """Add the pack events that fall between the page's transactions, shortening the page if they do not fit.

    Events after the page's last transaction belong to the next page, if there is a next page.
    """
    response.last_discarded_pack_event = engine.subscriptions.last_discarded_event
    found = response.transactions
    end = response.next or (found[-1].tid if response.more and found else request.stop) or MAX_ID
    size = 0
    for event in engine.subscriptions.pack_events(previous_tid(request.start), request.pack_events_after):
        if event.after >= end:
            break
        size += event.ByteSize()
        if size > PAGE_BYTES and response.pack_events:
            while found and found[-1].tid > response.pack_events[-1].after:
                del found[-1]
            response.more, response.next, response.position = True, b"", 0
            break
        response.pack_events.append(event)
