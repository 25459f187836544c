"""Shared code of the property tests: Hypothesis settings, strategies for invalid input, and health checks.

`RAFTSTORAGE_EXAMPLES=20` multiplies the number of examples of every property by 20, for longer runs than in CI.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, NoReturn

import google_crc32c
import grpc
import grpc.aio
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, run_state_machine_as_test
from raftstorage.node.node import Node
from raftstorage.proto import MIN_PROTOCOL_VERSION, PROTOCOL_VERSION
from raftstorage.proto import storage_pb2 as pb

from tests.support.engines import MemoryEngine

FACTOR = max(1, int(os.environ.get("RAFTSTORAGE_EXAMPLES", "1")))


def explore(what: Callable[[], None] | type[RuleBasedStateMachine], examples: int, steps: int = 20) -> None:
    """Run a `given` function, or a state machine with up to `steps` steps, on `examples` examples.

    The examples depend only on `--seed`, so that an unrelated change cannot fail in CI by chance.
    """
    profile = settings(
        max_examples=examples * FACTOR,
        stateful_step_count=steps,
        deadline=None,
        database=None,
        print_blob=False,
        phases=(Phase.explicit, Phase.generate, Phase.target, Phase.shrink),
        suppress_health_check=list(HealthCheck),
    )
    if isinstance(what, type):
        run_state_machine_as_test(what, settings=profile)
    else:
        runner: Any = profile(what)
        runner()
    print(f"{what.__name__}: {examples * FACTOR} examples")


# ---- values -------------------------------------------------------------------------------------------------

numbers = st.one_of(
    st.sampled_from([0, 1, 2, (1 << 31) - 1, 1 << 31, (1 << 32) - 1, 1 << 62, (1 << 63) - 1, (1 << 64) - 1]),
    st.integers(0, (1 << 64) - 1),
    st.integers(0, 20),
)
small = numbers.map(lambda number: number & 0xFFFFFFFF)
oids = st.sampled_from([number.to_bytes(8, "big") for number in range(4)])
tids = st.sampled_from([b"", bytes(8), b"\1" * 8, b"\x7f" + b"\xff" * 7, b"\xff" * 8])
octets = st.one_of(oids, oids, tids, st.binary(max_size=20))
identities = st.one_of(st.sampled_from([b"%016d" % number for number in range(6)]), st.binary(max_size=20))
#: Usually empty, because a read that waits for a tid would slow down the example.
at_least = st.one_of(st.just(b""), st.just(b""), st.just(b""), octets)

blobs = st.builds(
    pb.Blob,
    upload_id=st.one_of(st.just(b""), identities),
    size=st.integers(0, 5),
    crc32c=st.sampled_from([0, 1, google_crc32c.value(b"\0")]),
    same_as=octets,
)
records = st.builds(
    pb.NewRecord,
    oid=octets,
    base_serial=tids,
    data=st.binary(max_size=40),
    no_data=st.booleans(),
    data_tid=tids,
    blob=st.one_of(st.none(), blobs),
)
empty_blobs = st.builds(pb.Blob, upload_id=st.just(b"u" * 16))
good_records = st.builds(
    pb.NewRecord, oid=oids, data=st.binary(max_size=40), blob=st.one_of(st.none(), st.none(), empty_blobs)
)
checks = st.builds(pb.ReadCheck, oid=octets, serial=octets)
transactions = st.one_of(
    st.builds(pb.Transaction, records=st.lists(good_records, min_size=1, max_size=2)),
    st.builds(
        pb.Transaction,
        user=st.binary(max_size=20),
        records=st.lists(st.one_of(good_records, records), max_size=4),
        checks=st.lists(checks, max_size=3),
        tid=st.one_of(st.just(b""), octets),
        status=st.binary(max_size=2),
    ),
).map(lambda transaction: transaction.SerializeToString())


@st.composite
def mangled(draw: st.DrawFn, source: st.SearchStrategy[bytes]) -> bytes:
    """Draw valid bytes from `source`, then truncate, extend, overwrite or duplicate them."""
    data = draw(source)
    at, some = draw(st.integers(0, len(data))), draw(st.binary(max_size=8))
    how = draw(st.integers(0, 3))
    return [data[:at], data[:at] + some + data[at:], data[:at] + some + data[at + len(some) :], data + data][how]


bodies = st.one_of(transactions, transactions, mangled(transactions), st.binary(max_size=60))
#: Bodies of a Part request, most of which a node accepts.
part_bodies = st.one_of(
    st.builds(pb.Transaction, records=st.lists(good_records, min_size=1, max_size=2)).map(
        lambda transaction: transaction.SerializeToString()
    ),
    st.builds(
        pb.Transaction,
        records=st.lists(
            st.builds(pb.NewRecord, oid=oids, data=st.binary(max_size=40), more=st.booleans()), max_size=2
        ),
        checks=st.lists(checks, max_size=2),
    ).map(lambda transaction: transaction.SerializeToString()),
    bodies,
)
few = st.one_of(st.just(0), st.integers(0, 3), small)
calls: dict[str, st.SearchStrategy[Any]] = {
    "hello": st.builds(pb.Hello, protocol_version=small, client_id=st.text(max_size=40), after_tid=octets),
    "load_before": st.builds(
        pb.LoadBefore,
        oid=octets,
        before=octets,
        at_least=at_least,
        in_pieces=st.booleans(),
        siblings=st.lists(octets, max_size=2),
    ),
    "report_loads": st.builds(pb.ReportLoads, oids=octets),
    "get_warm_list": st.builds(pb.GetWarmList),
    "ping": st.builds(pb.Ping, padding=octets),
    "load_serial": st.builds(
        pb.LoadSerial, oid=octets, serial=octets, at_least=at_least, in_pieces=st.booleans(), piece=few
    ),
    "history": st.builds(pb.History, oid=octets, size=small, at_least=at_least, before=octets),
    "vote": st.builds(pb.Vote, transaction_id=identities, transaction=bodies, parts=few),
    "part": st.builds(pb.Part, transaction_id=identities, number=few, transaction=part_bodies),
    "finish": st.builds(pb.Finish, transaction_id=identities),
    "abort": st.builds(pb.Abort, transaction_id=identities),
    "commit": st.builds(pb.Commit, transaction_id=identities, transaction=bodies, parts=few),
    "allocate_oids": st.builds(pb.AllocateOids, count=small),
    "read_barrier": st.builds(pb.ReadBarrier, witnesses=st.lists(few, max_size=3), term_only=st.booleans()),
    "read_transactions": st.builds(
        pb.ReadTransactions,
        start=octets,
        stop=octets,
        max_bytes=small,
        at_least=at_least,
        in_pieces=st.booleans(),
        position=st.sampled_from([0, 0, 1, -1, 1 << 20, (1 << 63) - 1, -(1 << 63)]),
        only_oids=st.booleans(),
    ),
    "size": st.builds(pb.Size),
    "blob_chunk": st.builds(
        lambda upload_id, offset, data, flip: pb.BlobChunk(
            upload_id=upload_id, offset=offset, data=data, crc32c=google_crc32c.value(data) ^ flip
        ),
        identities,
        st.one_of(st.integers(0, 9), st.integers(0, (1 << 64) - 1)),
        st.binary(max_size=5),
        st.sampled_from([0, 0, 0, 1]),
    ),
    "load_blob": st.builds(
        pb.LoadBlob,
        oid=octets,
        serial=octets,
        offset=st.integers(0, (1 << 64) - 1),
        max_bytes=small,
        at_least=at_least,
    ),
}
#: A large transaction: its parts, of which one may be missing, followed by its vote or commit.
large = st.builds(
    lambda identity, some, kind, left_out, number: [
        *(
            pb.Request(id=number, part=pb.Part(transaction_id=identity, number=n, transaction=body))
            for n, body in enumerate(some)
            if n != left_out
        ),
        pb.Request(id=number, **{kind: calls_with_parts[kind](identity, len(some))}),
    ],
    identities,
    st.lists(part_bodies, min_size=1, max_size=3),
    st.sampled_from(["vote", "commit"]),
    st.sampled_from([0, 1, 9, 9, 9, 9]),
    st.sampled_from([1, 1, 1, 0]),
)
calls_with_parts: dict[str, Callable[[bytes, int], Any]] = {
    "vote": lambda identity, count: pb.Vote(transaction_id=identity, parts=count),
    "commit": lambda identity, count: pb.Commit(transaction_id=identity, parts=count),
}
requests = st.one_of(
    *(
        st.builds(lambda number, call, name=name: pb.Request(id=number, **{name: call}), numbers, call)
        for name, call in calls.items()
    ),
    st.builds(pb.Request, id=numbers),
    # a call from a later protocol version: field 31
    st.builds(
        lambda number: pb.Request.FromString(pb.Request(id=number).SerializeToString() + b"\xfa\1\0"), numbers
    ),
)


# ---- nodes --------------------------------------------------------------------------------------------------


class Problems(logging.Handler):
    """Collects what no input may cause: logged errors and unhandled exceptions."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.found: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.ERROR or record.exc_info:
            self.found.append(logging.Formatter().format(record))

    def unhandled(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        self.found.append(f"unhandled in the loop: {context}")

    def fatal(self, error: BaseException) -> NoReturn:
        self.found.append(f"the process would exit: {error!r}")
        raise SystemExit(70)


def raw(channel: Any) -> Any:
    """Return the channel untyped. Its type stubs do not know that it carries bytes if no serializer is given."""
    return channel


EOF: Any = raw(grpc.aio).EOF
HELLO = pb.Hello(protocol_version=PROTOCOL_VERSION, client_id="0" * 32)
SESSION = "/raftstorage.v1.Storage/Session"


async def exchange(
    address: str, path: str, messages: Sequence[bytes], done: Callable[[list[bytes]], bool], seconds: float = 10.0
) -> tuple[list[bytes], grpc.StatusCode | None, str]:
    """Send raw messages, and read responses until `done` returns true or the server closes the stream.

    Returns the responses, the status code and the status details. The code is None if `done` returned true. Raises
    AssertionError if no response arrives for `seconds`.
    """
    got: list[bytes] = []
    async with grpc.aio.insecure_channel(address) as channel:
        call = raw(channel).stream_stream(path)()
        with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            for message in messages:
                await call.write(message)
                # Writing to a stream that is being rejected hides its status. Only the first message can cause a
                # rejection, so wait for its response.
                if message is messages[0] and len(messages) > 1:
                    got.append(await asyncio.wait_for(call.read(), 10))
            while not done(got):
                try:
                    response = await asyncio.wait_for(call.read(), seconds)
                except TimeoutError:
                    raise AssertionError(f"timed out after {len(got)} responses") from None
                if response is EOF:
                    break
                got.append(response)
            else:
                call.cancel()
                return got, None, ""
        return got, await call.code(), await call.details() or ""


def events(batches: Sequence[bytes]) -> list[pb.Event]:
    return [event for batch in batches for event in pb.EventBatch.FromString(batch).events]


def responses(batches: Sequence[bytes]) -> list[pb.Event]:
    """Return the events that respond to requests, without pushed notifications."""
    return [each for each in events(batches) if each.WhichOneof("kind") not in ("invalidations", "leader")]


def has_common_protocol(hello: Any) -> bool:
    """Return whether a client's or a peer's hello offers a protocol version that this release speaks."""
    offered = range(hello.min_protocol_version or hello.protocol_version, hello.protocol_version + 1)
    return any(version in offered for version in range(MIN_PROTOCOL_VERSION, PROTOCOL_VERSION + 1))


def hello_batch(**changes: Any) -> bytes:
    hello = pb.Hello.FromString(HELLO.SerializeToString())
    hello.MergeFrom(pb.Hello(**changes))
    return pb.RequestBatch(requests=[pb.Request(id=1, hello=hello)]).SerializeToString()


class Witness:
    """Checks after each example that a node still serves requests, and that its state matches its log."""

    def __init__(self) -> None:
        self.replica = MemoryEngine()
        self.probes = 0

    async def serves(self, node: Node) -> None:
        """Assert that a commit and a load succeed."""
        self.probes += 1
        assert await self._served(node)

    async def serves_in_time(self, leader: Callable[[], Awaitable[Node]]) -> None:
        """Like `serves`, but on the current leader. After a leader change, retry the same commit."""
        self.probes += 1
        while not await self._served(await leader()):
            pass

    async def _served(self, node: Node) -> bool:
        """Commit and load a probe object. Returns False if the node is no longer the leader."""
        oid, data = (1 << 40 | self.probes).to_bytes(8, "big"), b"probe %d" % self.probes
        body = pb.Transaction(records=[pb.NewRecord(oid=oid, data=data)]).SerializeToString()
        probe_requests = [
            pb.Request(id=2, commit=pb.Commit(transaction_id=oid + b"witness!", transaction=body)),
            pb.Request(id=3, read_barrier=pb.ReadBarrier()),
        ]
        batch = pb.RequestBatch(requests=probe_requests).SerializeToString()
        got, _code, details = await exchange(
            node.address, SESSION, [hello_batch(), batch], lambda b: len(responses(b)) == 3
        )
        response = {each.id: each for each in responses(got)}[2]
        if response.failure.reason in (pb.LEADERSHIP_LOST, pb.NOT_LEADER):
            return False
        tid = response.committed.tid
        assert tid, (details, responses(got))
        load = pb.Request(id=2, load_before=pb.LoadBefore(oid=oid, before=b"\xff" * 8, at_least=tid))
        batch = pb.RequestBatch(requests=[load]).SerializeToString()
        got, _code, details = await exchange(
            node.address, SESSION, [hello_batch(), batch], lambda b: len(responses(b)) == 2
        )
        assert responses(got)[1].record == pb.Record(data=data, serial=tid), details
        return True

    def replay(self, node: Node) -> list[bytes]:
        """Replay new log entries and compare the state with the node's. Returns the newly committed tids."""
        engine, wal = node.driver.engine, node.driver._wal
        tids = []
        while self.replica.applied_index < engine.applied_index:
            index = self.replica.applied_index + 1
            (entry,) = wal.entries(index, index + 1, 0)
            outcome = self.replica.apply(entry)
            if outcome.tid is not None and not outcome.is_duplicate:
                tids.append(outcome.tid)
        assert engine.digest() == self.replica.digest(), "the node's state does not match its log"
        return tids


# ---- clients of a coordinator -------------------------------------------------------------------------------


class Reply:
    """Receives the single response to a request. If `unheard` is set, the response does not reach the client."""

    def __init__(self, world: Any, node: Any, kind: str, txn: Txn, owner: object) -> None:
        self.world, self.node, self.kind, self.txn, self.owner = world, node, kind, txn, owner
        self.attempt, self.unheard = txn.attempt, False
        self.answer: pb.Event | None = None
        node.open.append(self)

    def __call__(self, response: pb.Event) -> None:
        assert self.answer is None, f"answered twice: {self.answer}, {response}"
        self.answer = response
        self.node.open = [each for each in self.node.open if each is not self]
        self.world.answered(self, response)


@dataclass(eq=False)
class Txn:
    """A client's transaction.

    `asked` is set once a Finish or Commit was sent. If `refused` is set, the transaction must never be committed.
    """

    identity: bytes
    transaction: pb.Transaction
    state: str = "new"
    attempt: int = 0
    voted_at: Any = None  # the node that accepted the vote
    asked: bool = False
    refused: str = ""
