"""The sans-IO upload flow, driven with scripted responses and a fake clock."""

from __future__ import annotations

from typing import Any

import pytest
from raftstorage.client.errors import ClientDisconnected, StorageBusy, StorageFull
from raftstorage.client.routing.blobs import WINDOW_BYTES, Chunk, Upload
from raftstorage.client.routing.retry import Response, Send, Signal, StreamLost
from raftstorage.proto import BLOB_CHUNK_BYTES as CHUNK
from raftstorage.proto import LARGE_CHUNK_BYTES
from raftstorage.proto import storage_pb2 as pb

from tests.support.flows import FlowDriver

UPLOAD = b"u" * 16
TIMEOUT_SECONDS = 5.0
WINDOW_CHUNKS = WINDOW_BYTES // CHUNK


class MemorySource:
    """A source whose bytes are all available, or only those up to `ready`."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.ready = size
        self.requested: list[int] = []

    def chunk(self, offset: int, max_bytes: int) -> Chunk | None:
        self.requested.append(offset)
        if offset >= self.ready:
            return None
        return Chunk(bytes(min(max_bytes, self.size - offset)), 0)


class UploadDriver(FlowDriver):
    def begin(self, chunks: int, **options: float) -> MemorySource:
        self.source = MemorySource(chunks * CHUNK)
        self.sent: list[Send] = []
        upload = Upload(self.context, self.source, UPLOAD, self.source.size, TIMEOUT_SECONDS, **options)
        self.note(self.start(upload.run()))
        return self.source

    def note(self, send: Send | None) -> None:
        if send is not None:
            self.sent.append(send)

    def fill(self) -> list[int]:
        """Let the flow send all that it can, and return the offsets sent since the last call."""
        while self.step.timeout == 0.0 and self.result is None:
            self.note(self.tell(Signal.TIMEOUT))
        offsets = [send.call.message.offset // CHUNK for send in self.sent]
        self.latest, self.sent = self.sent or [self.latest[-1]], []
        return offsets

    def stored(self, chunks: int, send: Send | None = None) -> None:
        send = send or self.latest[-1]
        event = pb.Event(blob_stored=pb.BlobStored(upload_id=UPLOAD, size=chunks * CHUNK))
        self.note(self.tell(Response(send.address, event, send.attempt)))

    def fail(self, reason: int, **fields: Any) -> None:
        send = self.latest[-1]
        event = pb.Event(failure=pb.Failure(reason=reason, **fields))  # type: ignore[arg-type]
        self.note(self.tell(Response(send.address, event, send.attempt)))

    def wake(self) -> None:
        """Advance the clock until the flow sends a request."""
        if not self.sent:
            self.note(self.wake_until_sent())


@pytest.mark.parametrize(
    ("reported", "seconds_per_chunk", "offsets"),
    [
        (CHUNK, 0.1, range(14)),
        (LARGE_CHUNK_BYTES, 0.1, range(0, 16, 4)),
        (LARGE_CHUNK_BYTES, 1.0, range(14)),
    ],
)
def test_large_chunks_need_a_fast_connection_and_a_leader_that_accepts_them(
    reported: int, seconds_per_chunk: float, offsets: range
) -> None:
    world = UploadDriver()
    leader, welcome = world.table.replicas["a"], pb.Welcome(max_chunk_bytes=reported)
    world.table.update_placement(leader, welcome)
    world.begin(2)
    assert world.fill() == [0, 1]
    for done in (1, 2):
        world.now += seconds_per_chunk
        world.stored(done)
    world.result = None
    world.begin(30)
    assert world.fill() == list(offsets)
    world.table.update_placement(leader, welcome)  # a new connection
    world.begin(30)
    assert world.fill() == list(range(14))


def test_an_upload_switches_to_large_chunks_within_the_window() -> None:
    world = UploadDriver()
    world.table.update_placement(world.table.replicas["a"], pb.Welcome(max_chunk_bytes=LARGE_CHUNK_BYTES))
    world.begin(30)
    assert world.fill() == list(range(14))
    for done in range(1, 15):
        world.stored(done)
    assert world.fill() == [14, 18, 22, 26]


def test_a_window_of_chunks_is_in_flight() -> None:
    world = UploadDriver()
    world.begin(WINDOW_CHUNKS + 3)
    assert world.fill() == list(range(WINDOW_CHUNKS))
    world.stored(1)
    world.stored(2)
    assert world.fill() == [WINDOW_CHUNKS, WINDOW_CHUNKS + 1]
    for done in range(3, WINDOW_CHUNKS + 4):
        world.stored(done)
        world.fill()
    assert world.result.blob_stored.size == (WINDOW_CHUNKS + 3) * CHUNK


def test_waiting_for_the_source_never_times_out() -> None:
    world = UploadDriver()
    source = world.begin(3)
    source.ready = CHUNK
    assert world.fill() == [0]
    world.stored(1)
    for _ in range(100):
        assert world.tell(Signal.TIMEOUT) is None  # the local disk is slow, not the cluster
    source.ready = 3 * CHUNK
    world.note(world.tell(Signal.TOPOLOGY_CHANGED))
    assert world.fill() == [1, 2]


def test_after_a_failover_the_upload_resumes_at_the_new_leaders_offset() -> None:
    world = UploadDriver()
    world.begin(4)
    assert world.fill() == [0, 1, 2, 3]
    world.stored(1)
    world.table.update_leader(pb.Leader(term=2, node_id=2, address="b"))
    world.note(world.tell(Signal.TOPOLOGY_CHANGED))
    assert world.fill() == [1]
    (question,) = world.latest
    assert (question.address, question.call.message.data) == ("b", b"")
    world.stored(3)  # two more chunks had been stored
    assert world.fill() == [3]
    assert world.latest[0].address == "b"
    world.stored(4)
    assert world.result.blob_stored.size == 4 * CHUNK
    assert world.retries == 1


def test_an_expired_upload_restarts() -> None:
    world = UploadDriver()
    world.begin(3)
    world.fill()
    world.stored(2)
    world.note(world.tell(StreamLost("a", world.latest[-1].attempt)))
    world.wake()
    world.fill()
    world.stored(0)
    assert world.fill() == [0, 1, 2]


def test_chunks_after_a_lost_chunk_are_resent() -> None:
    world = UploadDriver()
    world.begin(3)
    world.fill()
    for _ in range(3):
        world.stored(1)  # the second chunk was lost, so the third was ignored
    world.wake()
    assert world.fill() == [1]
    assert world.latest[0].call.message.data == b""
    world.stored(1)
    assert world.fill() == [1, 2]


def test_late_responses_to_an_earlier_attempt_are_ignored() -> None:
    world = UploadDriver()
    world.begin(2)
    world.fill()
    old = world.latest[0]
    world.note(world.tell(StreamLost("a", old.attempt)))
    world.wake()
    world.fill()
    world.stored(2, old)
    assert world.result is None
    world.stored(0)
    assert world.fill() == [0, 1]


def test_a_busy_leader_is_retried_after_the_requested_pause() -> None:
    world = UploadDriver()
    world.begin(2)
    world.fill()
    before = world.now
    world.fail(pb.BUSY, retry_after_ms=1500)
    world.wake()
    assert world.now - before >= 1.5
    assert world.refusals == [pb.BUSY]


@pytest.mark.parametrize(
    ("reason", "error"),
    [(pb.BUSY, StorageBusy), (pb.STORAGE_FULL, StorageFull), (pb.STOPPING, ClientDisconnected)],
)
def test_an_upload_without_progress_times_out(reason: int, error: type[Exception]) -> None:
    world = UploadDriver()
    world.begin(2)
    begun = world.now
    with pytest.raises(error):
        for _ in range(1000):
            world.fill()
            world.fail(reason, retry_after_ms=400)
            world.wake()
    assert TIMEOUT_SECONDS <= world.now - begun < TIMEOUT_SECONDS + 2


def test_an_upload_to_a_full_cluster_backs_off_until_its_space_timeout() -> None:
    world = UploadDriver()
    world.begin(2, space_timeout=1.0)
    begun = world.now
    with pytest.raises(StorageFull):
        for _ in range(100):
            world.fill()
            world.fail(pb.STORAGE_FULL, is_cluster_full=True)
            world.wake()
    assert world.now - begun == pytest.approx(1.0)


def test_an_upload_times_out_although_each_attempt_rereads_the_file() -> None:
    world = UploadDriver()
    source = world.begin(2)
    begun = world.now
    with pytest.raises(StorageFull):
        for _ in range(100):
            world.fill()
            world.fail(pb.STORAGE_FULL, retry_after_ms=400)
            source.ready = 0
            world.wake()
            world.fill()
            world.stored(0)  # the leader has no bytes
            source.ready = source.size
            world.note(world.tell(Signal.TOPOLOGY_CHANGED))
    assert TIMEOUT_SECONDS <= world.now - begun < TIMEOUT_SECONDS + 2


def test_the_timeout_counts_from_the_last_progress() -> None:
    world = UploadDriver()
    world.begin(9 + WINDOW_CHUNKS)
    begun = world.now
    for chunk in range(1, 9):
        world.fill()
        world.now += TIMEOUT_SECONDS - 1
        world.stored(chunk)
    assert world.now - begun > TIMEOUT_SECONDS
    with pytest.raises(ClientDisconnected):
        while True:
            world.fill()
            world.tell(Signal.TIMEOUT)


def test_the_backoff_grows_only_while_there_is_no_progress() -> None:
    world = UploadDriver()
    world.begin(2)
    pauses = []
    for stored_chunks in (0, 0, 0, 0, 1):
        world.fill()
        world.stored(stored_chunks)
        world.fill()
        world.fail(pb.STOPPING)
        pauses.append(world.step.timeout)
        world.wake()
    assert pauses[3] > 2 * max(pauses[0], pauses[4])


def test_a_permanent_rejection_is_returned() -> None:
    world = UploadDriver()
    world.begin(2)
    world.fill()
    world.fail(pb.UNSUPPORTED)
    assert world.result.failure.reason == pb.UNSUPPORTED


def test_a_new_leader_ends_a_pause_and_a_full_disk_shortens_the_timeout() -> None:
    world = UploadDriver()
    world.context = world.context._replace(disk_full_timeout=2.0)
    world.begin(1)
    world.fill()
    begun = world.now
    world.fail(pb.STORAGE_FULL, retry_after_ms=60_000)
    assert world.tell(Signal.TOPOLOGY_CHANGED) is None
    world.table.update_leader(pb.Leader(term=2, node_id=2, address="b"))
    world.note(world.tell(Signal.TOPOLOGY_CHANGED))
    assert (world.fill(), world.latest[0].address, world.now) == ([0], "b", begun)
    with pytest.raises(StorageFull):
        while True:
            world.tell(Signal.TIMEOUT)
    assert world.now - begun == pytest.approx(2.0)


def test_only_the_loss_of_the_current_stream_ends_an_attempt() -> None:
    world = UploadDriver()
    world.begin(1)
    world.fill()
    world.tell(StreamLost("a", world.latest[0].attempt - 1))
    world.table.update_leader(pb.Leader(term=2, node_id=1, address="a"))
    world.tell(Signal.TOPOLOGY_CHANGED)
    world.stored(1)
    assert (world.result.blob_stored.size, world.retries) == (CHUNK, 0)
