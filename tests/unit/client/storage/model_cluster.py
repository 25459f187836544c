"""A model of a cluster that packs, which a real client reaches through streams in memory.

The model keeps every state of the database, and so knows what a transaction may read. Towards the client, it is as
unhelpful as the protocol allows:

- A stream omits the transactions that a pack has removed, including their deletions.
- A load is answered as by a replica that has applied only what the request demands, and has not packed yet.
"""

from __future__ import annotations

import asyncio
import io
import itertools
import pickle
from contextlib import asynccontextmanager, contextmanager
from functools import wraps
from typing import NamedTuple

from persistent.mapping import PersistentMapping
from raftstorage.client.cluster.loop import in_loop_thread, shared_loop
from raftstorage.node.versions import FEATURE_LEVEL
from raftstorage.proto import BLOB_CHUNK_BYTES, PROTOCOL_VERSION
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64
from raftstorage.proto.transport.calls import EOF

from tests.support.client_lines import HANG_SECONDS
from tests.support.polling import until

ADDRESSES = {1: "one.invalid:7441", 2: "two.invalid:7441"}


class Revision(NamedTuple):
    """A revision of an object, which is a mapping with a unique number under the key "n"."""

    serial: bytes
    number: int

    @property
    def data(self):
        return pickle.dumps(PersistentMapping, 3) + pickle.dumps({"data": {"n": self.number}}, 3)


def parse_number(data):
    unpickler = pickle.Unpickler(io.BytesIO(data))
    unpickler.load()  # the class
    return unpickler.load()["data"]["n"]


def on_loop(method):
    """Run a method on the client's event loop. The loop itself may call only methods that do not wait."""

    async def run(*arguments):
        result = method(*arguments)
        return await result if asyncio.iscoroutine(result) else result

    @wraps(method)
    def call(*arguments):
        if in_loop_thread():
            return method(*arguments)
        return asyncio.run_coroutine_threadsafe(run(*arguments), shared_loop()).result(2 * HANG_SECONDS)

    return call


@contextmanager
def inside_loop(context):
    """Enter a context manager on the event loop's thread."""
    on_loop(context.__enter__)()
    try:
        yield
    finally:
        on_loop(context.__exit__)(None, None, None)


class Stream:
    """A session stream. `position` is the tid up to which it has sent invalidations, or None before the Hello."""

    def __init__(self, answer):
        self.position = None
        self._answer = answer
        self._outbox = asyncio.Queue()
        self._is_reading = False

    @property
    def is_idle(self):
        """Whether the client has handled everything that was sent."""
        return self.position is not None and self._is_reading and self._outbox.empty()

    def put(self, event):
        self._outbox.put_nowait(pb.EventBatch(events=[event]))

    async def read(self):
        self._is_reading = True
        batch = await self._outbox.get()
        self._is_reading = False
        return batch

    async def write(self, batch):
        for request in batch.requests:
            self._answer(self, request)

    def cancel(self):
        self._outbox.put_nowait(EOF)

    async def details(self):
        return "the test has cut the stream"


class ModelCluster:
    """Two nodes, of which only the leader is reachable.

    Attributes:
        states: The database after each transaction, as `{tid: {oid: Revision}}`. Other threads may copy it.
        has_proof: Whether a node can prove that it has a client's history after a pack has passed that client.
    """

    def __init__(self, oids, *, has_proof):
        self.has_proof = has_proof
        self.states = {Z64: {}}
        self.numbers = itertools.count()
        self.last = self.packed = Z64
        self._changes = {}  # the oids that each transaction has changed, by tid
        self._votes, self._outcomes = {}, {}  # by transaction id
        self._term = self._leader = 1
        self._streams = []
        self._is_reachable, self._is_slow = True, False
        self._is_dialing = False  # whether the client is waiting for the leader to become reachable
        self._network_changed = asyncio.Event()
        self.commit([Z64, *oids])

    # ---- what other clients and the operator do ---------------------------------------------------------

    @on_loop
    def commit(self, changed, deleted=()):
        self._apply(dict.fromkeys(changed, next(self.numbers)), deleted)

    @on_loop
    def pack(self):
        """Pack up to the latest transaction, while the client is not connected."""
        self.cut_streams()
        self.packed = self.last

    @on_loop
    def elect_other_node(self):
        self._term, self._leader = self._term + 1, 3 - self._leader
        self.cut_streams()

    # ---- the network ------------------------------------------------------------------------------------

    @on_loop
    def cut_streams(self):
        """End all sessions. The client reconnects immediately if it can."""
        self._votes.clear()
        while self._streams:
            self._streams.pop().cancel()
        self._network_changed.set()

    @on_loop
    async def disconnect(self):
        self._is_reachable = self._is_dialing = False
        self.cut_streams()
        await until(lambda: self._is_dialing, 0)

    @on_loop
    async def reconnect(self):
        """Return True after the client's handshake. From now on, invalidations wait for `send_next`."""
        self._is_reachable = self._is_slow = True
        self._network_changed.set()
        await self._wait_until_idle()
        return True

    @on_loop
    async def send_next(self):
        """Let the client receive one invalidation. If none is left, return False and stop holding them back."""
        await self._wait_until_idle()
        self._is_slow = sum(self._send(stream, limit=1) for stream in self._streams) > 0
        await self._wait_until_idle()
        return self._is_slow

    async def _wait_until_idle(self):
        await until(lambda: self._streams and all(stream.is_idle for stream in self._streams), 0)

    @asynccontextmanager
    async def dial(self, address, **options):
        while not (address == ADDRESSES[self._leader] and self._is_reachable):
            self._is_dialing |= address == ADDRESSES[self._leader]
            self._network_changed.clear()
            await self._network_changed.wait()
        self._streams.append(stream := Stream(self._answer))
        try:
            yield stream
        finally:
            if stream in self._streams:
                self._streams.remove(stream)

    # ---- the nodes --------------------------------------------------------------------------------------

    def _apply(self, numbers, deleted=()):
        tid = (int.from_bytes(self.last) + 10).to_bytes(8)
        state = {oid: revision for oid, revision in self.states[self.last].items() if oid not in deleted}
        self.states[tid] = state | {oid: Revision(tid, number) for oid, number in numbers.items()}
        self._changes[tid], self.last = [*numbers, *deleted], tid
        for stream in self._streams:
            if not self._is_slow and stream.position is not None:
                self._send(stream)
        return tid

    def _send(self, stream, limit=None):
        """Send invalidations of what the pack has left. Return whether there were any."""
        kept = self.states[self.packed]
        pending = [
            pb.Invalidation(tid=tid, oids=left)
            for tid, oids in self._changes.items()
            if tid > stream.position
            and (left := [oid for oid in oids if tid > self.packed or (oid in kept and kept[oid].serial == tid)])
        ]
        for each in pending[:limit]:
            stream.put(pb.Event(invalidations={"transactions": [each]}))
            stream.position = each.tid
        return bool(pending)

    def _answer(self, stream, request):
        if stream in self._streams:
            kind = request.WhichOneof("call")
            if kind == "read_barrier":
                self._send(stream)
            stream.put(pb.Event(id=request.id, **getattr(self, f"_on_{kind}")(getattr(request, kind))))
            if kind == "hello":
                stream.position = request.hello.after_tid or self.last
                if not self._is_slow:
                    self._send(stream)

    def _on_hello(self, hello):
        members = [pb.Member(node_id=number, address=address) for number, address in ADDRESSES.items()]
        welcome = pb.Welcome(
            protocol_version=PROTOCOL_VERSION,
            level=FEATURE_LEVEL,
            database_id="ab" * 16,
            node_id=self._leader,
            leader={"term": self._term, "node_id": self._leader, "members": members},
            last_tid=self.last,
            packed=self.packed,
            max_chunk_bytes=BLOB_CHUNK_BYTES,
            common_tid=hello.after_tid if self.has_proof else b"",
        )
        welcome.leader.address = ADDRESSES[self._leader]
        return {"welcome": welcome}

    def _on_read_barrier(self, _):
        return {"read_point": {"last_tid": self.last}}

    def _on_transaction_log(self, request):
        latest = max(tid for tid in self.states if tid < request.before)
        return {"headers": {"transactions": [{"tid": latest}], "packed": self.packed}}

    def _on_load_before(self, request):
        revision = self.states[max(tid for tid in self.states if tid < request.before)].get(request.oid)
        if revision is None:
            return {"failure": {"reason": pb.NO_SUCH_OBJECT, "oid": request.oid}}
        later = [tid for tid, oids in self._changes.items() if request.oid in oids and tid >= request.before]
        next_serial = later[0] if later and later[0] <= request.at_least else b""
        return {"record": {"data": revision.data, "serial": revision.serial, "next_serial": next_serial}}

    def _on_vote(self, request):
        if not (conflicts := self._find_conflicts(request.transaction)):
            self._votes[request.transaction_id] = request.transaction
        return {"vote": {"conflicts": conflicts}}

    def _on_abort(self, _):
        return {"aborted": {}}

    def _on_finish(self, request):
        key = request.transaction_id
        if key not in self._votes and key not in self._outcomes:
            return {"failure": {"reason": pb.UNKNOWN_VOTE}}
        return self._on_commit(pb.Commit(transaction_id=key, transaction=self._votes.get(key)))

    def _on_commit(self, request):
        key = request.transaction_id
        if key not in self._outcomes:
            if conflicts := self._find_conflicts(request.transaction):
                return {"failure": conflicts[0]}
            records = pb.Transaction.FromString(request.transaction).records
            self._outcomes[key] = self._apply({each.oid: parse_number(each.data) for each in records})
        return {"committed": {"tid": self._outcomes[key]}}

    def _find_conflicts(self, transaction):
        return [
            pb.Failure(reason=pb.CONFLICT, oid=each.oid, serial=current.serial, expected_serial=each.base_serial)
            for each in pb.Transaction.FromString(transaction).records
            if (current := self.states[self.last][each.oid]).serial != each.base_serial
        ]
