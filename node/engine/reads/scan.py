"""Paged scans over many objects or transactions. Every call does a bounded amount of work."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from raftstorage.node.engine.reads.reader import MAX_ID, Reader, before_tid
from raftstorage.node.engine.schema import read_inline_data, read_record_header, read_transaction_header
from raftstorage.node.engine.state import EngineState
from raftstorage.node.engine.store.bounded_scan import BoundedScan
from raftstorage.node.engine.store.kv import prefix_end
from raftstorage.node.engine.time_budget import LOOKUP_BATCH_SIZE
from raftstorage.node.engine.types import PackedError, RecordTooLarge, Revision
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import next_tid

#: A call stops after scanning this many objects or records, or at the end of its time slice.
MAX_SCAN_ITEMS = 300
#: If an object has more revisions than this, a scan seeks to its latest revision instead of reading them all.
MAX_SCANNED_REVISIONS = 16
#: The same limit for a scan that needs only the oids, and seeks to the next object.
MAX_STEPS_PER_OID = 2


class Scanner:
    """Reads many objects or transactions, one page per call."""

    def __init__(self, state: EngineState, reader: Reader) -> None:
        self._state = state
        self._reader = reader
        self._is_time_spent = state.time_budget.is_spent

    def _must_stop(self, scanned: int) -> bool:
        return scanned >= MAX_SCAN_ITEMS or (scanned > 0 and self._is_time_spent())

    # ---- objects -------------------------------------------------------------------------------------

    def current_page(
        self, start: bytes, before: bytes, max_bytes: int, max_data_bytes: int | None = None
    ) -> tuple[list[pb.FoundRecord], bytes]:
        """Return a page of the latest records of the objects with oid >= `start`, and the oid to resume at.

        The oid to resume at is b"" on the last page. Only revisions older than the tid `before` are considered, or
        all revisions if `before` is b"". Deleted objects are omitted. A page holds up to `max_bytes`, or a single
        larger record. It may be shorter, or even empty, to bound the work. For `max_data_bytes`, see
        `Reader.transactions`. After an empty page, the oid to resume at may be followed by a tid.

        Raises PackedError if `before` is not later than the pack tid, or is inside a gap.
        """
        if before and before <= (packed := max(self._state.pack.tid, self._state.gaps.find_end(before))):
            raise PackedError(packed)
        page: list[pb.FoundRecord] = []
        size = 0
        scan = BoundedScan(self._state.store, "records")
        for scanned, oid in enumerate(_scan_oids(scan, start)):
            if self._must_stop(scanned):
                return page, oid
            large = 0
            try:
                revision = self._reader.load_before(oid, before or MAX_ID, max_data_bytes)
            except RecordTooLarge as found:
                revision = Revision(b"", found.serial, found.next_serial)
                large = self._reader.data_size(oid, found.serial)
            except KeyError:
                revision = None
            if revision is not None and revision.data is not None:
                size += len(revision.data) + large + 60
                if page and size > max_bytes:
                    return page, oid
                record = pb.Record(data=revision.data, serial=revision.serial)
                record.next_serial = revision.next_serial or b""
                page.append(pb.FoundRecord(oid=oid, record=record, omitted_size=large))
        return page, scan.paused_at[:8] if page else scan.paused_at

    def scan_unchanged(
        self, start: bytes, budget: int, is_known: Callable[[bytes], bool] = lambda oid: False
    ) -> tuple[list[bytes], bytes]:
        """Return the oids >= `start` of objects unchanged since the pack, and the next `start`.

        The call scans up to `budget` objects, and omits those for which `is_known` returns true. The next
        `start` is b"" at the end. Otherwise it is an oid, which may be followed by a tid.
        """
        oids: list[bytes] = []
        start, scanned = start.ljust(8, b"\0"), 0
        scan = BoundedScan(self._state.store, "records")
        while start and scanned < budget and not scan.paused_at:
            start, scanned = self._scan_sequentially(scan, start, scanned, budget, is_known, oids)
            if self._is_time_spent():
                break
        return oids, start

    def _scan_sequentially(
        self,
        scan: BoundedScan,
        start: bytes,
        scanned: int,
        budget: int,
        is_known: Callable[[bytes], bool],
        oids: list[bytes],
    ) -> tuple[bytes, int]:
        """Append unchanged objects to `oids`, and return the next oid and the new `scanned` count."""
        oid = key = sealed = b""
        last, revisions = self._state.last_tid, 0
        for following, value in scan.forward(start):
            if not oid or not following.startswith(oid):
                if oid and not is_known(oid) and self._is_unchanged(key, sealed):
                    oids.append(oid)
                if scanned >= budget or (scanned % LOOKUP_BATCH_SIZE == 0 and oid and self._is_time_spent()):
                    return following[:8], scanned
                oid = following[:8]
                scanned += 1
                revisions = 0
            revisions += 1
            key, sealed = following, value
            if revisions > MAX_SCANNED_REVISIONS or key[8:] > last or self._state.orphaned:
                break
        if not oid:
            return scan.paused_at, scanned
        # Seek to the latest revision, because the scan may have stopped before it, or at an uncommitted record.
        newest = None if is_known(oid) else self._reader.latest_key(oid, last)
        if newest is not None and self._is_unchanged(newest, self._state.require("records", newest)):
            oids.append(oid)
        return b"" if oid == MAX_ID else max(prefix_end(oid), scan.paused_at), scanned

    def _is_unchanged(self, newest: bytes, sealed: bytes) -> bool:
        return newest[8:] <= self._state.pack.tid and not read_record_header(newest, sealed).no_data

    def load_at_pack(self, oids: Sequence[bytes]) -> list[bytes | Iterator[bytes] | None]:
        """Return the data that each object had at the tid of the latest pack. `oids` must be ascending.

        An item is None if the object did not exist then. Large data is returned as an iterator of pieces.
        If the time slice ends, the result covers only the first objects, but at least one.
        """
        packed, find_neighbors = self._state.pack.tid, self._state.store.find_neighbors
        result: list[bytes | Iterator[bytes] | None] = []
        for count, oid in enumerate(oids):
            if count % LOOKUP_BATCH_SIZE == 0 and count and self._is_time_spent():
                break
            if self._state.orphaned or not packed:
                result.append(self._pieces_at_pack(oid))
            elif (pair := find_neighbors("records", oid + packed)[0]) is None:
                result.append(None)
            elif (data := read_inline_data(*pair)) is not None:
                result.append(data)
            else:
                header = read_record_header(*pair)
                result.append(None if header.no_data else self._reader.record_pieces(pair[0], header))
        return result

    def _pieces_at_pack(self, oid: bytes) -> Iterator[bytes] | None:
        key = self._reader.latest_key(oid, self._state.pack.tid) if self._state.pack.tid else None
        header = None if key is None else read_record_header(key, self._state.require("records", key))
        return None if key is None or header is None or header.no_data else self._reader.record_pieces(key, header)

    # ---- transactions --------------------------------------------------------------------------------

    def transaction_log(self, before: bytes, count: int) -> tuple[list[pb.CommittedTransaction], bytes]:
        """Return the metadata of up to `count` transactions, latest first, and a continuation token.

        The page starts just before the position `before`; pass b"" to start at the latest transaction. The token
        is b"" at the end; otherwise it is a tid, optionally followed by a position among that transaction's
        records. The page may be shorter, or even empty, to bound the work.
        """
        found: list[pb.CommittedTransaction] = []
        scanned = 0
        start = before[:8] if len(before) > 8 else before_tid(before) if before else MAX_ID
        previous = b""
        scan = BoundedScan(self._state.store, "transactions")
        for tid, sealed in scan.backward(start):
            if len(found) == count or self._must_stop(scanned):
                return found, previous
            scanned += 1
            previous = tid
            header = read_transaction_header(tid, sealed)
            if tid <= self._state.pack.tid:
                skip = int.from_bytes(before[8:], "big") if tid == before[:8] and len(before) > 8 else 0
                for at, oid in self._reader.oid_positions(header, skip):
                    if at != skip and self._must_stop(scanned):
                        return found, tid + at.to_bytes(8, "big")
                    scanned += 1
                    if self._reader.visible_header(oid + tid) is not None:
                        break
                else:
                    continue
            found.append(self._reader.transaction_info(header))
        return found, scan.paused_at and next_tid(scan.paused_at)


def _scan_oids(scan: BoundedScan, start: bytes) -> Iterator[bytes]:
    """Yield each oid that has a record from `start`, visible or not. The scan pauses beyond the last such oid."""
    oid, revisions = b"", 0
    while True:
        for key, _sealed in scan.forward(start):
            if key[:8] != oid:
                oid, revisions = key[:8], 0
                yield oid
            revisions += 1
            if revisions > MAX_STEPS_PER_OID:
                start = oid + MAX_ID + b"\0"
                break
        else:
            if oid and scan.paused_at.startswith(oid):
                scan.paused_at = b"" if oid == MAX_ID else prefix_end(oid)
            return
