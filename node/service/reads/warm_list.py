"""The warm list of each database: the objects that most clients load first, which a new client fetches in advance.

Clients report to every node, so the lists are not replicated. They are hints: a wrong or lost list costs only
time. See `client/storage/read/warm_start.py` for the other side.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import zlib
from collections import Counter
from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from itertools import takewhile
from pathlib import Path

from raftstorage.node.datadir.foreign_files import WARM_LIST_NAME
from raftstorage.node.service.responses import Responder
from raftstorage.node.service.session import now
from raftstorage.node.service.validation import invalid
from raftstorage.proto import MAX_WARM_OIDS
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import split_oids

log = logging.getLogger(__name__)

#: More objects are counted than listed, so that a new object can work its way into the list.
MAX_COUNTED_OIDS = 2 * MAX_WARM_OIDS
#: All counts are halved after this many reported oids, so that the list follows changes in the application.
HALVING_INTERVAL_OIDS = 8 * MAX_WARM_OIDS
#: Clients that start together are given start times that spread their loads out to this rate.
WARM_UP_OBJECTS_PER_SECOND = 20_000
MAX_DELAY_SECONDS = 60.0
SAVE_INTERVAL_SECONDS = 10.0
_MAX_COUNT = 255


def check_report_loads(request: pb.ReportLoads) -> pb.Failure | None:
    if len(request.oids) % 8 or len(request.oids) > 8 * MAX_WARM_OIDS:
        return invalid(
            f"a report must have at most {MAX_WARM_OIDS} oids of 8 bytes, not {len(request.oids)} bytes"
        )
    return None


class WarmList:
    """Counts how often each object of one database was reported. Use it from the event loop.

    A node may have many databases, so the counts are kept serialized: `state` holds the oids, most reported first,
    followed by one byte for each oid's count. Rebuilding a full `state` takes milliseconds, so small reports are
    collected until they amount to half of `state`, or until the next save. Reading the list never rebuilds it.
    """

    def __init__(self) -> None:
        self.state = b""
        self._pending = bytearray()  # the reported oids that `state` does not count yet
        self._reported_oids = 0  # since the counts were last halved
        self._next_start = 0.0

    def handle_report(self, request: pb.ReportLoads, responder: Responder) -> None:
        self.count_report(request.oids)
        responder(pb.Event(warm_list=pb.WarmList()))

    def handle_get(self, request: pb.GetWarmList, responder: Responder) -> None:
        responder(pb.Event(warm_list=self.schedule_warm_up(now())))

    def count_report(self, oids: bytes) -> None:
        """Count each of the concatenated `oids` once."""
        self._pending += b"".join(dict.fromkeys(split_oids(oids)))
        if 2 * (len(self._pending) // 8) >= len(self.state) // 9:
            self.merge_reports()

    def merge_reports(self) -> bool:
        """Add the collected reports to `state`, and return whether there were any. Ties keep their order."""
        if not self._pending:
            return False
        oids, self._pending = bytes(self._pending), bytearray()
        split = len(self.state) // 9 * 8
        earlier = self.state[split:]
        self._reported_oids += len(oids) // 8
        if self._reported_oids > HALVING_INTERVAL_OIDS or (earlier and max(earlier) == _MAX_COUNT):
            self._reported_oids = 0
            earlier = bytes(count // 2 for count in earlier).rstrip(b"\0")
        counts = Counter(dict(zip(split_oids(self.state[:split]), earlier, strict=False)))
        counts.update(split_oids(oids))
        ranked = sorted(counts, key=counts.__getitem__, reverse=True)[:MAX_COUNTED_OIDS]
        for oid in takewhile(lambda each: counts[each] > _MAX_COUNT, ranked):
            counts[oid] = _MAX_COUNT
        self.state = b"".join(ranked) + bytes(map(counts.__getitem__, ranked))
        return True

    def schedule_warm_up(self, current_time: float) -> pb.WarmList:
        """Return the list for one client, with the delay after which the earlier clients should have finished."""
        delay = max(0.0, self._next_start - current_time)
        if delay > MAX_DELAY_SECONDS:
            return pb.WarmList()
        count = min(len(self.state) // 9, MAX_WARM_OIDS)
        self._next_start = current_time + delay + count / WARM_UP_OBJECTS_PER_SECOND
        return pb.WarmList(oids=self.state[: 8 * count], delay_ms=round(1000 * delay))


class WarmListFiles:
    """Keeps the warm lists across restarts, in one file per database id.

    The files are not synced. A file with a wrong checksum is ignored, and a disk error is only logged.

    Args:
        directory: Where the files are. It is created with the first file.
        lists: Returns the list of each existing database, by the database's id.
    """

    def __init__(self, directory: Path, lists: Callable[[], Mapping[str, WarmList]]) -> None:
        self._directory = directory
        self._lists = lists
        self._saved: dict[str, bytes] = {}
        self._write_lock = threading.Lock()  # the thread of a cancelled save may still be writing

    def restore(self) -> None:
        """Read the files of the databases that have appeared since the last call."""
        for name, warm_list in self._lists().items():
            if name not in self._saved:
                self._saved[name] = warm_list.state = self._read(name)

    async def run(self) -> None:
        """Save the lists periodically."""
        while True:
            await asyncio.sleep(SAVE_INTERVAL_SECONDS)
            await self.save()

    async def save(self) -> None:
        """Write the lists that have changed, and remove the files of dropped databases."""
        for warm_list in list(self._lists().values()):
            if warm_list.merge_reports():
                await asyncio.sleep(0)
        states = {name: each.state for name, each in self._lists().items()}
        if states != self._saved:
            changed = {name: state for name, state in states.items() if state != self._saved.get(name)}
            self._saved = dict(states)
            try:
                await asyncio.to_thread(self._write, changed, states)
            except OSError as error:
                log.warning("failed to save the warm lists; clients may start slowly after a restart: %s", error)

    def _read(self, name: str) -> bytes:
        with suppress(OSError):
            contents = (self._directory / name).read_bytes()
            if contents[:4] == _checksum(contents[4:]):
                return contents[4:]
        return b""

    def _write(self, changed: Mapping[str, bytes], existing: Container[str]) -> None:
        with self._write_lock:
            for name, state in changed.items():
                self._directory.mkdir(exist_ok=True)
                temporary = self._directory / "new"
                temporary.write_bytes(_checksum(state) + state)
                temporary.replace(self._directory / name)
            for path in self._directory.glob("*"):
                if WARM_LIST_NAME.fullmatch(path.name) and path.name not in existing:
                    path.unlink()


def _checksum(state: bytes) -> bytes:
    return zlib.crc32(state).to_bytes(4)
