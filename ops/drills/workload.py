"""A drill's workload: its writer and reader processes, and the setup, read-back and removal of their data."""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import IO, Any, Self

from raftstorage.ops.child import spawn_module
from raftstorage.ops.drills.checker import Ack, Read
from raftstorage.ops.drills.objects import ROOT_KEY, new_slots
from raftstorage.ops.drills.writer import MARK_PREFIX, open_storage
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.util.text import format_count

#: The drill fails if its clients make no progress for this long.
PROGRESS_TIMEOUT_SECONDS = 60.0

_UID = re.compile(re.escape(MARK_PREFIX.encode()) + b"([0-9a-f]{32})")
#: Updates of the database root are retried, because other clients may change the root concurrently.
_MAX_ATTEMPTS = 20
#: The writers of a running drill commit at least once in this time. If an earlier drill's objects do not change
#: for this long, that drill was interrupted.
_ACTIVITY_CHECK_SECONDS = 5.0


class Writers:
    """A group of writer processes, and the events they have reported. As a context manager, kills them on exit.

    `extra_arguments` follow the command-line arguments that writers and readers share.
    """

    role = "writer"
    module = "raftstorage.ops.drills.writer"

    def __init__(self, count: int, addresses: str, wait_timeout: float, logs: Path, *extra_arguments: str) -> None:
        self._extra_arguments = extra_arguments
        self.acks: list[Ack] = []
        self.errors: deque[str] = deque(maxlen=5)
        self.retries = 0
        self._ready = 0
        self._active: set[int] = set()
        self._last_begun: dict[int, float] = {}  # by process: when its latest completed transaction began
        self._stopping = False
        self._garbled = ""  # describes the first output line that was not valid JSON
        self._condition = threading.Condition()
        self._logs = logs
        self._processes: list[subprocess.Popen[str]] = []
        self._threads: list[threading.Thread] = []
        try:
            for number in range(count):
                self._start(number, addresses, wait_timeout)
        except BaseException:
            self.kill()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.kill()

    def _start(self, number: int, addresses: str, wait_timeout: float) -> None:
        arguments = [self.module, addresses, str(number), str(wait_timeout), *self._extra_arguments]
        with self._log_path(number).open("wb") as log:
            process = spawn_module(
                *arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True
            )
        self._processes.append(process)
        thread = threading.Thread(target=self._read_events, args=(number, process.stdout), daemon=True)
        self._threads.append(thread)
        thread.start()

    def _log_path(self, number: int) -> Path:
        return self._logs / f"{self.role.replace(' ', '-')}-{number}.log"

    def _read_events(self, number: int, stream: IO[str]) -> None:
        with stream:
            for line in stream:
                try:
                    event = json.loads(line)
                except ValueError:
                    self._garbled = self._garbled or f"{self.role} {number} printed {line.strip()[:200]!r}"
                    continue
                with self._condition:
                    if event["event"] == "ready":
                        self._ready += 1
                    elif event["event"] == "retry":
                        self.retries += 1
                        self.errors.append(event["error"])
                    else:
                        self.handle_event(number, event)
                    self._condition.notify_all()
        with self._condition:
            self._condition.notify_all()

    def handle_event(self, number: int, event: dict[str, Any]) -> None:
        """Record a progress event from process `number`. Called with the lock held."""
        self._active.add(number)
        self._last_begun[number] = event["begun"]
        done = event["begun"], event["acknowledged"]
        self.acks.append(Ack(number, event["uid"], event["tid"], *done, event["count"]))

    def pids(self) -> list[int]:
        return [process.pid for process in self._processes]

    def wait_ready(self) -> None:
        """Wait until all processes have connected."""
        self._wait(lambda: self._ready == len(self._processes), f"the {self.role}s to connect")

    def wait_active(self) -> None:
        """Wait until every process has completed a transaction. Gaps are measured only for active clients."""
        self._wait(
            lambda: len(self._active) == len(self._processes), f"each {self.role} to complete a transaction"
        )

    def wait_commits(self, since: float, count: int) -> None:
        """Wait until `count` commits that started after `since` are acknowledged, or raise CommandError."""

        def enough() -> bool:
            recent = 0
            for ack in reversed(self.acks):
                recent += ack.begun > since
                if recent >= count or ack.acknowledged < since:
                    break
            return recent >= count

        self._wait(enough, f"{count} commits after a fault")

    def wait_resumed(self, since: float, timeout: float) -> None:
        """Wait until every process has completed a transaction begun after `since`, or raise CommandError."""
        self._wait(lambda: min(self._last_begun.values()) > since, f"each {self.role} to resume", timeout)

    def _wait(self, condition: Callable[[], bool], what: str, timeout: float = PROGRESS_TIMEOUT_SECONDS) -> None:
        deadline = time.monotonic() + timeout
        with self._condition:
            while not condition():
                self.check_alive()
                left = deadline - time.monotonic()
                if left <= 0:
                    last = f"; last error: {self.errors[-1]}" if self.errors else ""
                    raise CommandError(f"timed out after {timeout:.0f} s waiting for {what}{last}")
                self._condition.wait(min(left, 1.0))

    def check_alive(self) -> None:
        """Raise CommandError if a process has died or printed an unreadable event.

        An unreadable event may describe a commit, which would then go unverified.
        """
        if self._garbled:
            raise CommandError(f"{self._garbled}, which is not a valid event")
        for number, process in enumerate(self._processes):
            if process.poll() is not None and (process.returncode or not self._stopping):
                lines = self._log_path(number).read_text(errors="replace").splitlines()
                raise CommandError(
                    f"{self.role} {number} died ({process.returncode}): {(lines or ['no output'])[-1]}"
                )

    def request_stop(self) -> None:
        """Ask every process to exit after its current transaction."""
        self._stopping = True
        for process in self._processes:
            if process.stdin is not None:
                process.stdin.close()

    def stop(self) -> None:
        """Let every process finish its current transaction, and read its remaining events."""
        self.request_stop()
        for number, process in enumerate(self._processes):
            try:
                process.wait(PROGRESS_TIMEOUT_SECONDS)
            except subprocess.TimeoutExpired:
                raise CommandError(f"{self.role} {number} did not exit") from None
        for thread in self._threads:
            thread.join()
        self.check_alive()

    def kill(self) -> None:
        """Kill any processes that are still running."""
        self._stopping = True
        for process in self._processes:
            if process.poll() is None:
                process.kill()
            process.wait()
            if process.stdin is not None:
                with contextlib.suppress(BrokenPipeError):
                    process.stdin.close()
        for thread in self._threads:
            thread.join()


class Readers(Writers):
    """A group of reader processes, and the events they have reported.

    If `consistency` is given (a ClientStorage consistency level), every read is added to `recorded_reads`.
    """

    role = "reader"
    module = "raftstorage.ops.drills.reader"

    def __init__(
        self,
        count: int,
        addresses: str,
        wait_timeout: float,
        logs: Path,
        consistency: str = "",
        final_pause: float = 0.0,
    ) -> None:
        self.reads = 0
        self.wrong_reads: list[str] = []
        self.recorded_reads: list[Read] = []
        if consistency:
            self.role = f"{consistency} reader"
        super().__init__(count, addresses, wait_timeout, logs, consistency, str(final_pause))

    def handle_event(self, number: int, event: dict[str, Any]) -> None:
        if event["event"] == "wrong":
            self.wrong_reads.append(f"{self.role} {number}: {event['what']}")
            return
        self.reads += event["count"]
        if event["count"]:
            self._active.add(number)
        for begun, ended, seen, is_fallback in event.get("reads", ()):
            counts = {sys.intern(name): count for name, count in seen.items()}  # a long drill keeps many reads
            self.recorded_reads.append(Read(number, begun, ended, counts, is_fallback))
            self._last_begun[number] = begun


def describe_writes(writers: int, database: str) -> str:
    """Describe what a drill stores, for a confirmation prompt."""
    where = f"the database {database}" if database else "the database"
    return (
        f"{format_count(writers, 'writer')} will commit to {where} under root()[{ROOT_KEY!r}]. "
        "That key is removed at the end, and a pack with garbage collection reclaims the space."
    )


def prepare_database(addresses: str, writers: int, wait_timeout: float) -> bytes:
    """Create the drill's objects in the database root, replacing any that an interrupted drill left behind.

    Returns the tid from which to read marks. Raises CommandError if another drill is running, because the two
    would overwrite each other's objects and report lost commits.
    """
    counts: list[dict[str, int]] = []

    def read_counts(root: Any) -> None:
        counts.append({name: slot.count for name, slot in root.get(ROOT_KEY, {}).items()})

    def make(root: Any) -> None:
        root[ROOT_KEY] = new_slots(writers)

    _update_root(addresses, wait_timeout, read_counts)
    if counts[-1]:
        time.sleep(_ACTIVITY_CHECK_SECONDS)
        _update_root(addresses, wait_timeout, read_counts)
        if counts[-1] != counts[0]:
            raise CommandError("another drill is running against this database: wait for it to finish")
    return _update_root(addresses, wait_timeout, make)


def clear_database(addresses: str, wait_timeout: float) -> None:
    """Remove the drill's key from the database root. The next pack collects the drill's objects as garbage."""
    _update_root(addresses, wait_timeout, lambda root: root.pop(ROOT_KEY, None))


def _update_root(addresses: str, wait_timeout: float, change: Callable[[Any], object]) -> bytes:
    import ZODB
    from ZODB.POSException import ConflictError

    storage = open_storage(addresses, wait_timeout=wait_timeout, consistency="linearizable")
    with contextlib.closing(ZODB.DB(storage)) as db:
        for left in reversed(range(_MAX_ATTEMPTS)):
            try:
                with db.transaction() as connection:
                    change(connection.root())
                break
            except ConflictError:
                if not left:
                    raise
        return bytes(db.lastTransaction())


def read_marks(addresses: str, wait_timeout: float, since: bytes | None = None) -> dict[str, list[str]]:
    """Scan the database, and map each unique id to the hex tids of the transactions that stored it."""
    with contextlib.closing(
        open_storage(addresses, read_only=True, wait_timeout=wait_timeout, consistency="linearizable")
    ) as storage:
        storage.sync()
        return find_marks(storage.iterator(since))


def find_marks(transactions: Iterable[Any]) -> dict[str, list[str]]:
    """Map each unique id to the hex tids of the `transactions` (from a storage iterator) that stored it."""
    found: dict[str, list[str]] = {}
    for transaction in transactions:
        for uid in {each.decode() for record in transaction for each in _UID.findall(record.data or b"")}:
            found.setdefault(uid, []).append(transaction.tid.hex())
    return found
