"""A mock blob store in a dictionary, with latency, outages, lost responses, corrupt writes and stale listings."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from raftstorage.proto.offloading import BLOBS_PREFIX
from raftstorage.proto.stores.interface import Exists, File, Missing, Unavailable, Writer

from tests.simulation.world import World

LATENCY_SECONDS = (0.001, 0.03)
#: How long a request waits during an outage before it fails.
TIMEOUT_SECONDS = 6.0
#: Uploads are few, so they are corrupted this many times as often as requests are lost.
CORRUPTION_FACTOR = 8.0
#: The store's clock is far behind all other clocks, so that comparing the two would end every grace period.
CLOCK_START = 1_000_000.0


class StoredObject(NamedTuple):
    data: bytes
    time: float


class Bucket:
    """The objects and the faults that all clients of the store share."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.rng = world.random("bucket")
        self.objects: dict[str, StoredObject] = {}
        self.fault_chance = 0.0
        self.hangs_until = 0.0
        #: Called with the client's name and the key, before an object is deleted or replaced by other bytes.
        self.on_loss: Callable[[str, str], None] = lambda client, key: None

    def is_faulty(self, factor: float = 1.0) -> bool:
        return self.rng.random() < factor * self.fault_chance

    def latency(self) -> float:
        """Return how long the next request takes. After TIMEOUT_SECONDS, it fails."""
        return min(
            TIMEOUT_SECONDS, max(0.0, self.hangs_until - self.world.now) + self.rng.uniform(*LATENCY_SECONDS)
        )


class BucketClient:
    """The methods of `Store` that blob offloading uses. `sleep` blocks the calling thread."""

    name = "sim://bucket"
    can_be_unmounted = False

    def __init__(self, bucket: Bucket, client: str, sleep: Callable[[float], None]) -> None:
        self._bucket = bucket
        self._objects = bucket.objects
        self._client = client
        self._sleep = sleep

    @contextmanager
    def _request(self) -> Iterator[None]:
        """Delay a request, and fail it before or after it takes effect."""
        self._sleep(self._bucket.latency())
        if self._bucket.world.now < self._bucket.hangs_until or self._bucket.is_faulty():
            raise Unavailable(f"{self.name}: the request was lost")
        yield
        self._sleep(self._bucket.rng.uniform(*LATENCY_SECONDS))
        if self._bucket.is_faulty():
            raise Unavailable(f"{self.name}: the response was lost")

    def _put(self, name: str, data: bytes) -> None:
        if name in self._objects and self._objects[name].data != data:
            self._bucket.on_loss(self._client, name)
        self._bucket.world.log(f"{self._client} writes {name}")
        self._objects[name] = StoredObject(data, CLOCK_START + self._bucket.world.now)

    @contextmanager
    def open_writer(self, name: str, size_hint: int = 0) -> Iterator[Writer]:
        buffer = io.BytesIO()
        yield buffer
        with self._request():
            data = buffer.getvalue()
            if name.startswith(BLOBS_PREFIX) and self._bucket.is_faulty(CORRUPTION_FACTOR):
                data = bytes([data[0] ^ 1]) + data[1:]
            self._put(name, data)

    def create(self, name: str, data: bytes) -> None:
        with self._request():
            if name in self._objects:
                raise Exists(f"{self.name}/{name} already exists")
            self._put(name, data)

    def flush(self) -> None:
        """Do nothing: a completed upload is already durable."""

    def read(self, name: str, start: int, size: int) -> bytes:
        with self._request():
            if name not in self._objects:
                raise Missing(f"{self.name}/{name} is missing")
            return self._objects[name].data[start : start + size]

    def stream(self, name: str) -> Iterator[bytes]:
        yield self.read(name, 0, 1 << 30)

    def stat(self, name: str) -> File | None:
        with self._request():
            return self._describe(name) if name in self._objects else None

    def _describe(self, name: str) -> File:
        return File(name, len(self._objects[name].data), self._objects[name].time)

    def files(self, prefix: str) -> Iterator[File]:
        with self._request():
            names = sorted(name for name in self._objects if name.startswith(prefix))
            found = [self._describe(name) for name in names if not self._bucket.is_faulty()]
        yield from found

    def names(self) -> list[str]:
        with self._request():
            return sorted({name.partition("/")[0] for name in self._objects})

    def remove(self, name: str) -> None:
        with self._request():
            if name in self._objects:
                self._bucket.on_loss(self._client, name)
                self._bucket.world.log(f"{self._client} deletes {name}")
                del self._objects[name]

    def remove_partial_files(self) -> None:
        """Do nothing: an interrupted upload leaves no object."""
