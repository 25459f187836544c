"""Blob workload: clients upload or carry blobs, commit or abandon them, and read them from any replica."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field

import google_crc32c
from raftstorage.client.errors import ClusterError
from raftstorage.client.routing import reads
from raftstorage.client.routing.blobs import Chunk, Upload
from raftstorage.client.routing.retry import Call
from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.schema import read_record_header
from raftstorage.node.engine.types import EngineError
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.carried_blobs import CarriedBlob

from tests.simulation.client import READ_TIMEOUT_SECONDS, Refused, SimClient
from tests.simulation.transaction import Transaction
from tests.simulation.world import Violation

#: The name of the scenario in `Plan.draw` and `--only`, and the share of other runs with blobs that carry some.
CARRIED_SCENARIO, CARRIED_SHARE = "carried blobs", 0.4
#: A clock jump of this size can expire an upload that is still in use.
UPLOAD_EXPIRY_SECONDS = 3600.0
UPLOAD_TIMEOUT_SECONDS = 3.0
MAX_BLOB_BYTES = 90
#: Client chunk sizes. A node stores 16-byte chunks. These sizes straddle its chunk boundaries, or span several
#: chunks as the large chunks of a real client do.
PIECE_BYTES = (5, 16, 30, 48)


def crc(data: bytes) -> int:
    return int(google_crc32c.value(data))


@dataclass
class BlobLedger:
    """The blobs that clients expect: data by transaction id and oid, and the acknowledged revisions.

    `leads(address)` returns whether that node is the most recent leader. If `clocks_jump` is true, uploads may
    expire at any time. Otherwise only a deposed leader that does not know it yet may reject a complete upload.
    Revisions up to the tid `packed` may have been removed by a pack. Clients carry blobs in their votes and
    commits only if `carries_blobs` is true.
    """

    leads: Callable[[str], bool]
    clocks_jump: bool = False
    packed: bytes = b""
    carries_blobs: bool = False
    expected: dict[bytes, dict[bytes, bytes]] = field(default_factory=dict)
    revisions: dict[tuple[bytes, bytes], bytes] = field(default_factory=dict)
    uploads: int = 0
    expired: int = 0  # complete uploads that expired before their commit
    #: The carried blobs that no client has uploaded, by upload id. The value is the id of the transaction once its
    #: Finish or Commit may have been sent.
    carried: dict[bytes, bytes] = field(default_factory=dict)

    def add_carried_blob(self, work: Transaction, oid: bytes, rng: random.Random) -> None:
        """Let a transaction carry a new blob for the object `oid`."""
        data = rng.randbytes(rng.randrange(1, MAX_BLOB_BYTES))
        work.carry(oid, blob := CarriedBlob(rng.randbytes(16), data, crc(data)))
        self.carried[blob.upload_id] = b""
        work.on_upload = lambda upload_id: self.carried.pop(upload_id, None)

    def expect_commit(self, work: Transaction) -> None:
        """Record that a transaction with carried blobs is about to send its Finish or Commit."""
        self.expected[work.transaction_id] = {oid: blob.data for oid, blob in work.carried.items()}
        for upload_id in self.carried.keys() & {blob.upload_id for blob in work.carried.values()}:
            self.carried[upload_id] = work.transaction_id

    def check(self, engine: Engine, truth: Iterable[pb.CommittedTransaction]) -> None:
        """Raise Violation if a committed blob differs from what its client sent, or if orphaned data remains."""
        committed = set()
        for each in truth:
            committed.add(each.description)
            expected = self.expected.get(each.description, {})
            for record in each.records:
                data = expected.get(record.oid)
                if record.HasField("blob") != (data is not None):
                    raise Violation(f"blob of {record.oid.hex()} at {each.tid.hex()}: expected {data!r}")
                if data is not None:
                    try:
                        found = engine.blobs.load_blob(record.oid, each.tid, 0, MAX_BLOB_BYTES * 2)
                    except (EngineError, KeyError) as error:
                        raise Violation(f"a committed blob is missing: {error!r}") from error
                    if found != (data, len(data), crc(data)):
                        raise Violation(
                            f"blob of {record.oid.hex()} at {each.tid.hex()}: {found!r} is not {data!r}"
                        )
        self._check_store(engine)
        for upload_id, transaction_id in self.carried.items():
            # Only a commit that has failed in the log may leave an upload, which its client discards.
            if (not transaction_id or transaction_id in committed) and engine.blobs.find_upload(upload_id):
                raise Violation(f"the carried blob {upload_id.hex()} was left behind as an upload")

    def _check_store(self, engine: Engine) -> None:
        """Check that all stored blob data belongs to a record or an open upload."""
        store = engine.state.store
        stubs = [read_record_header(key, sealed) for key, sealed in store.scan("records", b"")]
        named = {stub.blob.number for stub in stubs if stub.blob is not None}
        keys = [key[1:] for key, _ in store.scan("uploads", b"") if key[:1] == b"i"]
        named |= {upload.number for upload in map(engine.blobs.find_upload, keys) if upload is not None}
        stored = {
            int.from_bytes(key[:8], "big") for family in ("blobs", "kept") for key, _ in store.scan(family, b"")
        }
        if not stored <= named:
            raise Violation(f"orphaned blob data: {sorted(stored - named)}")


class _Source:
    """Upload data, served in chunks of `size` bytes."""

    def __init__(self, data: bytes, size: int) -> None:
        self._data = data
        self._size = size

    def chunk(self, offset: int, max_bytes: int) -> Chunk:
        data = self._data[offset : offset + self._size]
        return Chunk(data, crc(data))


class BlobWorkload:
    """The blob operations of one client. `new_oid` allocates oids, and `ledger` is shared by all clients."""

    def __init__(
        self, client: SimClient, ledger: BlobLedger, rng: random.Random, new_oid: Callable[[], Awaitable[bytes]]
    ) -> None:
        self._client = client
        self._ledger = ledger
        self._rng = rng
        self._new_oid = new_oid

    async def run(self) -> None:
        """Read, copy or upload a blob. Raises ClusterError or Refused like any transaction."""
        revisions = self._ledger.revisions
        if revisions and self._rng.random() < 0.4:
            (oid, tid), data = self._rng.choice(list(revisions.items()))
            await self._read(oid, tid, data)
        elif revisions and self._rng.random() < 0.2:
            (oid, tid), data = self._rng.choice(list(revisions.items()))
            await self._commit(oid, data, pb.Blob(same_as=tid), whole=tid > self._ledger.packed)
        elif self._ledger.carries_blobs and self._rng.random() < 0.7:
            await self._carry()
        else:
            await self._upload()

    async def read_all(self) -> None:
        """Try to read each acknowledged blob."""
        for (oid, tid), data in list(self._ledger.revisions.items()):
            with suppress(ClusterError, Refused):
                await self._read(oid, tid, data)

    async def _carry(self) -> None:
        """Carry blobs in a transaction that commits, conflicts or aborts. Some nodes may refuse to accept them."""
        client, ledger, rng = self._client, self._ledger, self._rng
        known = list(dict.fromkeys(oid for oid, _ in ledger.revisions))[
            :3
        ]  # few objects, so that clients conflict
        oids = rng.sample(known, min(len(known), rng.randrange(3))) or [await self._new_oid()]
        work = await client.build_transaction(
            lambda _: {oid: rng.randbytes(4).hex().encode() for oid in oids}, oids
        )
        for oid in oids:
            ledger.add_carried_blob(work, oid, rng)
        # The mock of a low transaction limit would also change the commits of the client's other threads.
        replicas = [] if client.has_threads else client.replicas.table.connected()
        limited = [(each, each.max_carried_blob_bytes) for each in replicas if rng.random() < 0.15]
        for replica, _ in limited:  # a mock of a low transaction limit, under which the client uploads the blobs
            replica.max_carried_blob_bytes = 0
            for blob in work.carried.values():
                ledger.carried.pop(blob.upload_id, None)
        try:
            if rng.random() < 0.15:
                await client.vote(work)
                client.abort(work)
                client.world.counts["carried blobs aborted"] += 1
                return
            tid = await client.commit_transaction(
                work, one_phase=rng.random() < 0.3, before_commit=lambda: ledger.expect_commit(work)
            )
        except Refused as refused:
            is_reliable = not (limited or work.uploads_blobs) or (
                ledger.leads(refused.address) and not ledger.clocks_jump
            )
            if refused.failure.reason == pb.NO_UPLOAD and is_reliable:
                raise Violation(f"a carried blob of {client.name} was lost: {refused}") from None
            client.world.counts["carried blobs in conflicts"] += refused.failure.reason == pb.CONFLICT
            raise
        finally:
            for replica, size in limited:
                replica.max_carried_blob_bytes = size
        client.world.counts["carried blobs under a low limit" if limited else "carried blobs"] += 1
        ledger.revisions.update({(oid, tid): blob.data for oid, blob in work.carried.items()})

    async def _upload(self) -> None:
        rng = self._rng
        data = rng.randbytes(rng.choice((0, rng.randrange(1, MAX_BLOB_BYTES))))
        upload_id = rng.randbytes(16)
        part = len(data)
        if data and rng.random() < 0.2:  # upload only a part, then abandon or commit it
            part = rng.randrange(len(data))
        self._ledger.uploads += 1
        if part:
            source = _Source(data[:part], rng.choice(PIECE_BYTES))
            flow = Upload(self._client.context, source, upload_id, part, UPLOAD_TIMEOUT_SECONDS).run()
            event, _ = await self._client.run_flow(flow)
            if event.blob_stored.size != part:
                raise Violation(f"{part} bytes were uploaded, but {event.blob_stored.size} are stored")
        if part < len(data) and rng.random() < 0.5:
            return
        if rng.random() < 0.2:
            await asyncio.sleep(rng.choice((0.05, 0.5, 2.0)))
        known = [oid for oid, _ in self._ledger.revisions]
        oid = rng.choice(known) if known and rng.random() < 0.5 else await self._new_oid()
        blob = pb.Blob(upload_id=upload_id, size=len(data), crc32c=crc(data))
        await self._commit(oid, data, blob, whole=part == len(data))

    async def _commit(self, oid: bytes, data: bytes, blob: pb.Blob, whole: bool) -> None:
        """Commit a blob. `whole` is true if the cluster has acknowledged all of its bytes."""
        token = self._rng.randbytes(4).hex().encode()
        one_phase = self._rng.random() < 0.5

        def began(transaction_id: bytes) -> None:
            self._ledger.expected[transaction_id] = {oid: data}

        try:
            tid = await self._client.commit(
                lambda _: {oid: token}, (oid,), one_phase=one_phase, blobs={oid: blob}, began=began
            )
        except Refused as refused:
            if refused.failure.reason != pb.NO_UPLOAD:
                raise
            known = one_phase or self._ledger.leads(refused.address)
            if whole and known and not self._ledger.clocks_jump:
                raise Violation(f"a complete blob of {self._client.name} was rejected: {refused}") from None
            self._ledger.expired += whole
            raise
        if not whole and not blob.same_as:
            raise Violation(f"{self._client.name} committed an incomplete blob")
        self._ledger.revisions[oid, tid] = data

    async def _read(self, oid: bytes, tid: bytes, data: bytes) -> None:
        """Read a blob piece by piece, from any replicas, and compare it with `data`."""
        found = b""
        size = self._rng.choice(PIECE_BYTES)
        while True:
            request = pb.LoadBlob(oid=oid, serial=tid, offset=len(found), max_bytes=size, at_least=tid)
            read = reads.read_flow(self._client.context, Call("load_blob", request), tid, READ_TIMEOUT_SECONDS)
            try:
                event, address = await self._client.run_flow(read)
            except Refused as refused:
                if refused.failure.reason == pb.NO_SUCH_OBJECT and tid > self._ledger.packed:
                    raise Violation(f"there is no blob of {oid.hex()} at {tid.hex()}: {refused}") from None
                raise
            piece = event.blob_data
            found += piece.data
            if (piece.size, piece.crc32c) != (len(data), crc(data)) or not data.startswith(found):
                raise Violation(f"{address} has {found!r} of blob {data!r} of {oid.hex()} at {tid.hex()}")
            if len(found) == len(data):
                return
            if len(piece.data) != min(size, len(data) - len(found) + len(piece.data)):
                raise Violation(f"{address} returned {len(piece.data)} bytes, but {size} were requested")


def can_expire_uploads(numbers: Iterable[float]) -> bool:
    """Return whether these clock jumps, in seconds, can expire an upload that is in use."""
    return sum(abs(number) for number in numbers) > UPLOAD_EXPIRY_SECONDS / 2
