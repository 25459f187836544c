"""Builds the response to ReadTransactions: one page of the committed transactions."""

from __future__ import annotations

from collections.abc import Generator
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


def read_transactions(engine: Engine, request: pb.ReadTransactions, max_bytes: int = MAX_MESSAGE_BYTES) -> Steps:
    left = min(request.max_bytes or PAGE_BYTES, MAX_PAGE_BYTES)
    limit = SLICE_BYTES if request.leaves_large else max_bytes
    # Older clients cannot accept a transaction that is split across responses. For them, a response may exceed the
    # size limit, but only if it contains a single transaction.
    whole = not request.in_pieces
    blob_limit = BLOB_CHUNK_BYTES if request.with_small_blobs and not whole else 0
    blob_bytes = 0
    found: list[pb.CommittedTransaction] = []
    position: ScanPosition | None = ScanPosition(request.start.rjust(8, b"\0"), request.position)
    last_tid = engine.last_tid  # as of the latest scan
    ids: dict[bytes, bytes] = {}
    budget, warmer, ids_at = engine.state.time_budget, None, None
    deadline = budget.clock() + MAX_PAGE_SECONDS
    is_measured = False
    while position is not None and (left > 0 or (whole and position.skip > 0 and len(found) == 1)):
        if warmer is not None:
            yield from warmer.advance(position, deadline - budget.clock())
        tid, skip = position
        if left <= 0 and not is_measured:
            is_measured, size = True, found[0].ByteSize()
            if (size := (yield from _measure_rest(engine, request, position, size, max_bytes))) > max_bytes:
                return too_large(f"transaction {tid.hex()}", size, max_bytes)
        size = min(left, SLICE_BYTES) if left > 0 else SLICE_BYTES
        page, position = engine.reader.transactions(
            tid, request.stop or None, size, skip,
            only_oids=request.only_oids, max_data_bytes=limit, max_blob_bytes=blob_limit,
        )  # fmt: skip
        last_tid = engine.last_tid
        is_slow = budget.is_spent() and sum(len(each.records) for each in page) < MAX_COLD_SLICE_RECORDS
        if is_slow and warmer is None and not request.only_oids:
            warmer = RecordWarmer(engine, request.stop or None)
        if not request.leaves_large and page and (refusal := refuse_omitted(page[0].records, limit)):
            if all(each.tid == page[0].tid for each in found):
                return refusal
            position = ScanPosition(tid, skip)  # the earlier transactions still fit
            break
        if blob_limit:
            blob_bytes += yield from _add_blob_data(engine, page, blob_limit)
        if request.with_ids and page:
            ids_at = yield from engine.reader.read_transaction_ids(page[0].tid, page[-1].tid, ids, ids_at)
            left -= TRANSACTION_ID_BYTES * len(page)
        left -= sum(each.ByteSize() + sum(record.large for record in each.records) for each in page)
        if request.only_local_blobs:
            yield from _keep_local_blobs(engine, page)
        if found:
            append_page(found, page, skip)
        else:
            found += page
        if found and budget.clock() > deadline:
            left = min(left, 0)
        if position is not None:
            yield None
    for each in found if ids else ():
        each.transaction_id = ids.get(each.tid, b"")
    event = pb.Event()
    response = event.transactions  # filled in place, because assigning a submessage copies it
    # Commits may have arrived while the blobs or ids were read. Their pack events must not overtake them.
    is_overtaken = bool(found) and last_tid < min(engine.last_tid, request.stop or MAX_ID)
    response.more, response.packed = position is not None or is_overtaken, max(engine.packed_tid, Z64)
    response.blob_bytes = blob_bytes
    if not whole and position is not None and position.skip:
        response.next, response.position = position
    ends_mid_transaction = whole and position is not None and position.skip > 0
    while whole and len(found) > 1 and (ends_mid_transaction or left < 0):
        left += found.pop().ByteSize()  # this transaction starts the next response
        response.more, ends_mid_transaction = True, False
    response.transactions.extend(found)
    if request.HasField("packs_after"):
        _add_packs(engine, request, response)
    return event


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
            size += sum(one.ByteSize() + (0 if request.leaves_large else one.large) for one in each.records)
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
                if engine.tier.has_local_blob(record.oid, each.tid):
                    local.append(pb.StoredRecord(oid=record.oid, blob=record.blob))
        each.CopyFrom(pb.CommittedTransaction(tid=each.tid, records=local))


def _add_packs(engine: Engine, request: pb.ReadTransactions, response: pb.Transactions) -> None:
    """Add the pack events that fall between the page's transactions, shortening the page if they do not fit.

    Events after the page's last transaction belong to the next page, if there is a next page.
    """
    response.packs_forgotten = engine.subscriptions.last_discarded_event
    found = response.transactions
    end = response.next or (found[-1].tid if response.more and found else request.stop) or MAX_ID
    size = 0
    for event in engine.subscriptions.pack_events(previous_tid(request.start), request.packs_after):
        if event.after >= end:
            break
        size += event.ByteSize()
        if size > PAGE_BYTES and response.packs:
            while found and found[-1].tid > response.packs[-1].after:
                del found[-1]
            response.more, response.next, response.position = True, b"", 0
            break
        response.packs.append(event)
