"""The sans-IO download flow, driven with scripted responses and a fake clock."""

from __future__ import annotations

from typing import Any

import pytest
from raftstorage.client.errors import BlobDamaged, ClientDisconnected, StorageBusy
from raftstorage.client.routing.blobs import PIECE_BYTES as CHUNK
from raftstorage.client.routing.blobs import SILENCE_FRACTION, WINDOW_PIECES, Download
from raftstorage.client.routing.retry import Response, Send, Signal, StreamLost
from raftstorage.proto import storage_pb2 as pb

from tests.support.flows import FlowDriver, failure

OID, SERIAL = b"\0" * 7 + b"\1", b"\0" * 7 + b"\5"
TIMEOUT_SECONDS = 5.0


class MemorySink:
    """A sink that collects the pieces in memory."""

    def __init__(self) -> None:
        self.queued_pieces = 0
        self.size_and_crc: tuple[int, int] | None = None
        self.got: list[tuple[bytes, str]] = []

    def begin(self, size: int, crc32c: int) -> None:
        assert self.size_and_crc is None
        self.size_and_crc = (size, crc32c)

    def put(self, data: bytes, address: str) -> None:
        assert self.size_and_crc is not None
        self.got.append((data, address))


class DownloadDriver(FlowDriver):
    def begin(self, chunks: int, **options: Any) -> MemorySink:
        self.size = chunks * CHUNK
        self.sink = MemorySink()
        self.sent: dict[int, Send] = {}
        flow = Download(self.context, OID, SERIAL, SERIAL, self.sink, TIMEOUT_SECONDS, **options).run()
        self.note(self.start(flow))
        self.fill()
        return self.sink

    def note(self, send: Send | None) -> None:
        if send is not None:
            self.sent[send.call.message.offset // CHUNK] = send

    def fill(self) -> None:
        while self.step.timeout == 0.0 and self.result is None:
            self.note(self.tell(Signal.TIMEOUT))

    def piece(self, chunk: int, **fields: Any) -> None:
        send = self.sent.pop(chunk)
        data = {"data": bytes([chunk]) * CHUNK, "size": self.size, "crc32c": 7} | fields
        self.note(self.tell(Response(send.address, pb.Event(blob_data=pb.BlobData(**data)), send.attempt)))
        self.fill()

    def fail(self, chunk: int, event: pb.Event | None) -> None:
        """Respond with a failure, or break the stream."""
        send = self.sent.pop(chunk)
        self.sent.clear()
        flow_input = (
            StreamLost(send.address, send.attempt)
            if event is None
            else Response(send.address, event, send.attempt)
        )
        self.note(self.tell(flow_input))
        self.fill()

    def wake(self) -> None:
        if not self.sent:
            self.note(self.wake_until_sent())
            self.fill()

    @property
    def requested_addresses(self) -> set[str]:
        return {send.address for send in self.sent.values()}


def test_the_first_piece_gives_the_blob_size() -> None:
    world = DownloadDriver()
    sink = world.begin(3)
    assert list(world.sent) == [0]
    assert world.requested_addresses == {"b"}
    world.piece(0)
    assert sorted(world.sent) == [1, 2]
    world.piece(2)  # out of order
    world.piece(1)
    assert sink.size_and_crc == (3 * CHUNK, 7)
    assert [data[0] for data, _ in sink.got] == [0, 1, 2]
    assert (world.result.blob_data.size, world.retries) == (3 * CHUNK, 0)


def test_an_empty_blob_takes_one_response() -> None:
    world = DownloadDriver()
    sink = world.begin(0)
    world.piece(0, data=b"", crc32c=0)
    assert world.result is not None
    assert sink.size_and_crc == (0, 0)


def test_requests_are_limited_by_the_sinks_backlog() -> None:
    world = DownloadDriver()
    sink = world.begin(100)
    world.piece(0)
    assert len(world.sent) == WINDOW_PIECES
    sink.queued_pieces = WINDOW_PIECES - 2
    for chunk in range(1, WINDOW_PIECES - 1):
        world.piece(chunk)
    assert len(world.sent) == 2
    for _ in range(100):
        if len(world.sent) == 2:
            world.piece(min(world.sent))
            world.piece(min(world.sent))
        assert world.tell(Signal.TIMEOUT) is None  # waiting for a slow disk never times out
        sink.queued_pieces = WINDOW_PIECES
    sink.queued_pieces = 0
    world.note(world.tell(Signal.TOPOLOGY_CHANGED))
    world.fill()
    assert len(world.sent) == WINDOW_PIECES


def test_another_replica_resumes_after_a_disconnect() -> None:
    world = DownloadDriver()
    sink = world.begin(4)
    world.piece(0)
    world.piece(1)
    world.fail(2, None)
    assert world.requested_addresses == {"c"}
    assert sorted(world.sent) == [2, 3]
    world.piece(2)
    world.piece(3)
    assert [address for _, address in sink.got] == ["b", "b", "c", "c"]
    assert world.retries == 1


@pytest.mark.parametrize("reason", [pb.LAGGING, pb.BUSY, pb.STOPPING, pb.INTERNAL])
def test_a_temporarily_failing_replica_is_skipped(reason: int) -> None:
    world = DownloadDriver()
    world.begin(1)
    world.fail(0, failure(reason))
    assert world.requested_addresses == {"c"}
    world.piece(0)
    assert world.result.HasField("blob_data")


@pytest.mark.parametrize("suspect", [True, False])
def test_an_unresponsive_replica_is_abandoned(suspect: bool) -> None:
    world = DownloadDriver()
    world.begin(2)
    world.piece(0)
    world.sent.clear()
    world.table.replicas["b"].suspect = suspect
    begun = world.now
    world.wake()
    assert world.requested_addresses == {"c"}
    assert world.now - begun <= (1.0 if suspect else TIMEOUT_SECONDS * SILENCE_FRACTION + 1)


def test_a_missing_blob_is_not_retried() -> None:
    world = DownloadDriver()
    world.begin(1)
    world.fail(0, failure(pb.NO_SUCH_OBJECT))
    assert world.result.failure.reason == pb.NO_SUCH_OBJECT


def test_corruption_on_all_replicas_is_reported() -> None:
    world = DownloadDriver()
    world.begin(1)
    for _ in range(3):
        world.wake()
        world.fail(0, failure(pb.INTERNAL))
    assert world.result.failure.reason == pb.INTERNAL


@pytest.mark.parametrize(
    "wrong", [{"data": b"short"}, {"data": b""}, {"size": 5 * CHUNK}, {"crc32c": 8}, {"data": bytes(CHUNK + 1)}]
)
def test_a_replica_that_sends_inconsistent_pieces_is_skipped(wrong: dict[str, Any]) -> None:
    world = DownloadDriver()
    sink = world.begin(3)
    world.piece(0)
    world.sent.pop(2)
    world.piece(1, **wrong)
    assert world.requested_addresses == {"c"}
    world.piece(1)
    world.piece(2)
    assert [address for _, address in sink.got] == ["b", "c", "c"]


def test_the_download_fails_when_no_intact_replica_is_left() -> None:
    world = DownloadDriver()
    with pytest.raises(BlobDamaged, match=OID.hex()):
        world.begin(3, excluded={"a", "b", "c"})
    world = DownloadDriver()
    world.begin(3, excluded={"a"})
    assert world.requested_addresses == {"b"}
    world.piece(0, data=b"short")
    with pytest.raises(BlobDamaged):
        world.piece(0, data=b"short")


def test_a_download_without_progress_times_out() -> None:
    world = DownloadDriver()
    world.begin(2)
    world.piece(0)
    begun = world.now
    with pytest.raises(ClientDisconnected):
        while True:
            world.tell(Signal.TIMEOUT)
    assert TIMEOUT_SECONDS <= world.now - begun < TIMEOUT_SECONDS + 2


def test_a_download_does_not_wait_beyond_its_deadline() -> None:
    world = DownloadDriver()
    timeout, begun = 0.25, world.now
    world.start(Download(world.context, OID, SERIAL, SERIAL, MemorySink(), timeout).run())
    with pytest.raises(ClientDisconnected):
        while True:
            world.tell(Signal.TIMEOUT)
    assert world.now - begun == timeout


def test_a_download_from_busy_replicas_raises_storage_busy() -> None:
    world = DownloadDriver()
    world.begin(2)
    busy = pb.Event(failure=pb.Failure(reason=pb.BUSY, retry_after_ms=100_000))
    with pytest.raises(StorageBusy):
        while True:
            if world.sent:
                world.fail(0, busy)
            else:
                world.note(world.tell(Signal.TIMEOUT))
                world.fill()


def test_a_busy_replica_is_asked_again_only_after_its_pause() -> None:
    world = DownloadDriver()
    world.begin(1, excluded={"a", "c"})
    begun = world.now
    world.fail(0, pb.Event(failure=pb.Failure(reason=pb.BUSY, retry_after_ms=1000)))
    world.wake()
    assert world.now - begun >= 1.0 and world.requested_addresses == {"b"}
    with pytest.raises(BlobDamaged, match="no reachable replica"):
        while True:
            world.tell(Signal.TIMEOUT)


def test_the_timeout_counts_from_the_last_piece_and_a_repeated_piece_is_ignored() -> None:
    world = DownloadDriver()
    sink = world.begin(8)
    for chunk in range(7):
        for _ in range(2):
            send = world.sent[chunk]
            world.now += TIMEOUT_SECONDS * SILENCE_FRACTION / 3
            world.note(world.tell(Signal.TOPOLOGY_CHANGED))
            world.piece(chunk, **({"data": b"stale"} if len(sink.got) > chunk else {}))
            world.sent[chunk] = send
    world.piece(7)
    assert (len(sink.got), world.retries, world.result.blob_data.size) == (8, 0, 8 * CHUNK)
