"""The invariants of blob offloading: every visible blob is intact on the node or in the store, at all times."""

from __future__ import annotations

from collections.abc import Iterator

import google_crc32c
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.types import EngineError
from raftstorage.proto.offloading import BLOBS_PREFIX

from tests.simulation.offloading.store import Bucket
from tests.simulation.world import Violation, World


class OffloadChecker:
    """Checks the original cluster after each log entry, and the store before each deletion."""

    def __init__(self, world: World, bucket: Bucket, grace_seconds: float) -> None:
        self._world = world
        self._bucket = bucket
        self._grace_seconds = grace_seconds
        #: The keys of the objects that visible revisions need, in all databases.
        self.needed: set[str] = set()
        self.deletions = 0
        self._needed_until: dict[str, float] = {}
        bucket.on_loss = self._check_loss

    def after_entry(self, databases: Databases) -> None:
        needed = {key for engine in databases.engines.values() for key in self._check_blobs(engine)}
        self._needed_until |= dict.fromkeys(self.needed - needed, self._world.now)
        self.needed = needed

    def _check_blobs(self, engine: Engine) -> Iterator[str]:
        """Check the visible blobs of one database, and yield the keys of the objects that they need."""
        for key, _sealed in engine.state.store.scan("records", b""):
            header = engine.reader.visible_header(key)
            if header is None or header.blob is None:
                continue
            try:
                data, size, crc32c = engine.blobs.load_blob(key[:8], key[8:], 0, 1 << 30)
            except EngineError as error:
                raise Violation(
                    f"the blob of {key.hex()} is neither on the node nor offloaded: {error}"
                ) from error
            if not isinstance(data, bytes):
                yield (name := str(data))
                if name not in self._bucket.objects:
                    raise Violation(f"{name} holds a visible blob, but is not in the store")
                data = self._bucket.objects[name].data
            if (len(data), google_crc32c.value(data)) != (size, crc32c):
                raise Violation(f"the blob of {key.hex()} is corrupt")

    def _check_loss(self, client: str, key: str) -> None:
        if key in self.needed:
            raise Violation(f"{client} destroys {key}, which holds a visible blob")
        if key in self._needed_until and self._world.now - self._needed_until[key] < self._grace_seconds:
            raise Violation(f"{client} destroys {key} within the grace period")
        self.deletions += key.startswith(BLOBS_PREFIX)

    def orphans(self) -> list[str]:
        return sorted(
            key for key in self._bucket.objects if key.startswith(BLOBS_PREFIX) and key not in self.needed
        )
