"""Harnesses for the decoding of peers' messages.

Peers are trusted members, so a well-formed message that lies is outside the failure model. No message reaches the
Raft core here: `tests/unit/node/peers/test_transport_fuzz.py` covers that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path

from google.protobuf.message import DecodeError
from raftstorage.node.datadir.identity import NodeIdentity
from raftstorage.node.peers.handshake import Handshaker, HelloRefused
from raftstorage.node.peers.stream import Link, decode, encode, splice
from raftstorage.node.raft.membership import Membership
from raftstorage.node.raft.types import Entry, EntryKind, Message, MessageType
from raftstorage.node.replica.peer_status import PeerStatus
from raftstorage.node.snapshots.types import FORMAT, SnapshotRefused, check_manifest
from raftstorage.node.versions import VERSIONS
from raftstorage.proto import raft_pb2 as pb

from tests.campaigns.fuzz.harness import Harness

SENDER, RECEIVER = 1, 2
CLUSTER_ID = "c" * 32
ADDRESSES = {SENDER: "127.0.0.1:7001", RECEIVER: "127.0.0.1:7002"}
INSTANCES = {SENDER: "1" * 32, RECEIVER: "2" * 32}
TIMELINES = Membership(timeline_id="a" * 32, past_timeline_ids=("b" * 32,), abandoned_timeline_ids=("b" * 32,))


def create_handshaker(node: int) -> Handshaker:
    identity = NodeIdentity(CLUSTER_ID, node, ADDRESSES)
    handshaker = Handshaker(
        identity,
        VERSIONS,
        INSTANCES[node],
        ADDRESSES[node],
        lambda peer: INSTANCES.get(peer, ""),
        lambda: TIMELINES,
        on_handshake=lambda hello: None,
        find_link={}.get,
    )
    handshaker.starts = pb.RestartRecord(series_id=1, number=2, tokens=[3, 4])
    return handshaker


class Hellos(Harness):
    """An accepted hello is from another node of this cluster, and its text is safe to log."""

    modules = "node.peers.handshake", "node.datadir.clone_detection", "proto.addresses", "proto.versions"
    allowed_errors = DecodeError, HelloRefused

    def __init__(self, directory: Path) -> None:
        self._hello = create_handshaker(SENDER).hello(RECEIVER)
        self.seeds = [self._hello.SerializeToString()]

    def check(self, data: bytes) -> bool:
        hello, receiver = pb.PeerHello.FromString(data), create_handshaker(RECEIVER)
        receiver.check(self._hello)  # clone detection compares with an earlier hello
        peer = receiver.read(pb.PeerBatch(hello=hello))
        assert (hello.cluster_id, hello.to_node_id) == (CLUSTER_ID, RECEIVER), "the hello is for another node"
        assert peer.node_id not in (0, RECEIVER), "the sender's id is invalid"
        assert (peer.address + peer.software + peer.instance).isprintable(), "the hello has control characters"
        return True


class MockLinkEnds:
    """A mock of a link's stream, which delivers one batch, and of its owner. It records what the link emits."""

    def __init__(self, batch: pb.PeerBatch) -> None:
        self._batch = batch
        self.sent: list[bytes] = []
        self.received: list[Message] = []
        self.has_invalid_message = False

    async def run_link(self, status: Callable[[], PeerStatus] | None = None) -> None:
        peer = create_handshaker(RECEIVER).check(create_handshaker(SENDER).hello(RECEIVER))
        await Link(peer, RECEIVER, self, status, None, dialled=False).run(self)

    async def consume(self, handle: Callable[[pb.PeerBatch], None]) -> None:
        handle(self._batch)

    async def send(self, data: bytes) -> None:
        self.sent.append(data)

    def partial_bytes(self) -> int:
        return 0

    def receive(self, messages: Sequence[Message]) -> None:
        self.received += messages

    def on_invalid_message(self, link: Link) -> None:
        self.has_invalid_message = True

    def _ignore(self, *_: object) -> None: ...

    use_large_buffers = on_first_batch = on_status = on_link_closed = _ignore


class Batches(Harness):
    """A link reports each message that it drops. The others are well-formed, and survive both encoders."""

    modules = ("node.peers.stream",)
    allowed_errors = (DecodeError,)

    def __init__(self, directory: Path) -> None:
        entries = tuple(Entry(3, index, kind, b"data") for index, kind in enumerate(EntryKind, 5))
        append = Message(MessageType.APPEND, SENDER, RECEIVER, 3, 4, 2, entries, traces={5: "trace"})
        others = [Message(kind, SENDER, RECEIVER, 3, 4, 2, (), 1, True, 2, 1, 9, True) for kind in MessageType]
        note = pb.ZoneNote(zone="a", connected=[RECEIVER], pauses={0: pb.ZonePause(term=3, seconds=1.5)})
        ends = MockLinkEnds(pb.PeerBatch())
        asyncio.run(ends.run_link(lambda: PeerStatus(True, 4, note, True, (RECEIVER,))))
        time = pb.PeerBatch(time=pb.PeerTime(clock=1e9, age=2, echo=1)).SerializeToString()
        self.seeds = [ends.sent[0] + time, *(b"".join(splice(each)) for each in (append, *others))]

    def check(self, data: bytes) -> bool:
        ends = MockLinkEnds(batch := pb.PeerBatch.FromString(data))
        asyncio.run(ends.run_link())
        assert ends.has_invalid_message == (len(ends.received) < len(batch.messages)), "a drop is not reported"
        for message in ends.received:
            for index, entry in enumerate(message.entries, message.log_index + 1):
                assert (message.type, entry.index) == (MessageType.APPEND, index), "an entry is misplaced"
            (spliced,) = pb.PeerBatch.FromString(b"".join(splice(message))).messages
            for wire in encode(message), spliced:
                assert decode(wire, from_node=SENDER, to_node=RECEIVER) == message, "the round trip differs"
        return not ends.has_invalid_message


class SnapshotManifests(Harness):
    """An accepted manifest of a Raft snapshot names distinct files, directly inside the receiver's directory."""

    modules = ("node.snapshots.types",)
    allowed_errors = DecodeError, SnapshotRefused

    def __init__(self, directory: Path) -> None:
        self._directory = directory.resolve()
        files = [pb.SnapshotFile(name=name, size=9, crc32c=7) for name in ("CURRENT", "08.sst", "09.sst")]
        manifest = pb.SnapshotManifest(snapshot_id="5" * 32, index=4, term=3, files=files, format=FORMAT)
        self.seeds = [manifest.SerializeToString()]

    def check(self, data: bytes) -> bool:
        check_manifest(manifest := pb.SnapshotManifest.FromString(data))
        paths = {(self._directory / file.name).resolve() for file in manifest.files}
        assert len(paths) == len(manifest.files), "two files have one path"
        assert {path.parent for path in paths} == {self._directory}, "a file is outside the directory"
        return True
