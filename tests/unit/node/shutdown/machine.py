"""A model of a node's disk and key-value store, whose calls a test can watch, delay and fail."""

import errno
import random
import threading
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass
from functools import partial
from unittest import mock

from raftstorage.node.datadir import disk_space, startup
from raftstorage.node.engine.types import EngineWriteError
from raftstorage.node.snapshots.files import SYSTEM_FILES
from raftstorage.node.wal.files import SYSTEM, SystemFiles

from tests.simulation.model_disk import ModelDisk
from tests.support.memory_store import MemoryStore

FLUSH = "flush the store"
#: Ends a deadlock, so that the test can fail.
MAX_DELAY_SECONDS = 30


@dataclass(repr=False)
class Image:
    """What a machine has after a crash."""

    files: object
    flushed: bytes


class _Store(MemoryStore):
    """A store that keeps only what it has flushed, and that cannot be flushed after it was closed."""

    def __init__(self, machine):
        super().__init__()
        self._machine, self._is_closed = machine, False
        self.load(machine.flushed)

    def write(self, changes):
        with self._machine.lock:
            super().write(changes)

    def flush(self):
        with self._machine.lock:
            contents = self.dump()  # a flush does not cover the writes that come while it runs
            self._call(FLUSH)
            self._machine.flushed = contents

    def close(self):
        with self._machine.lock:
            self._call("close the store")
            self._is_closed = True

    def _call(self, name):
        if self._machine.begin_call(name) or self._is_closed:
            raise EngineWriteError(f"cannot {name}: mock failure")


class Machine(ExitStack):
    """Inside its `with` block, a node in `directory` has its log and its store here. Threads take turns.

    Args:
        directory: The data directory. Its identity, locks and socket stay on the real disk.
        image: The result of `take_image`, or None for an empty disk.

    Attributes:
        on_call: Gets the name of each call that changes the disk, before the call. Returns whether it fails.
        flushed: A dump of the store as of its last flush.
    """

    def __init__(self, directory, image=None):
        super().__init__()
        self.directory = directory
        self.on_call = lambda name: False
        self.lock = threading.Condition()
        self.flushed = b""
        self._slow_prefix, self._is_delaying = None, False
        self._disk = ModelDisk(random.Random(0))
        if image is None:
            self._disk.put(directory / "lock", b"")
        else:
            self._disk.restore(image.files)
            self.flushed = image.flushed
        self._disk.fails = lambda step: errno.EIO * self.begin_call(step.replace(f"{directory}", "DIR"))

    def __enter__(self):
        self.enter_context(mock.patch.object(startup, "open_store", self._open_store))
        self.enter_context(mock.patch.object(startup, "open_meta_reader", self._open_meta_reader))
        self.enter_context(mock.patch.object(disk_space, "SYSTEM", SystemFiles()))  # for the ballast file
        for files in (SYSTEM, SYSTEM_FILES):
            names = [name for name in dir(files) if not name.startswith("_")]
            methods = {name: partial(self._call_disk, getattr(self._disk, name)) for name in names}
            self.enter_context(mock.patch.dict(vars(files), methods))
        return self

    def _open_meta_reader(self, _directory):
        return nullcontext(partial(_Store(self).get, "meta"))

    def _open_store(self, *_, **_options):
        self._store = _Store(self)
        return self._store

    @property
    def is_flushed(self):
        """Whether the store has no changes that a crash would lose."""
        return self._store.dump() == self.flushed

    def _call_disk(self, method, *arguments):
        with self.lock:
            return method(*arguments)

    def begin_call(self, name):
        """Wait if the call is the slow one, and return whether it fails. The caller holds `lock`."""
        if self._slow_prefix is not None and name.startswith(self._slow_prefix):
            self._slow_prefix, self._is_delaying = None, True
            self.lock.wait_for(lambda: not self._is_delaying, MAX_DELAY_SECONDS)
        return self.on_call(name)

    def delay_next(self, prefix):
        """Make the next call whose name starts with `prefix` wait for `resume`."""
        self._slow_prefix = prefix

    def is_delaying(self):
        return self._is_delaying

    def resume(self):
        with self.lock:
            self._is_delaying = False
            self.lock.notify_all()

    def take_image(self, how):
        """Return what would survive a crash now. `how` is one of the model disk's CRASH_MODES."""
        with self.lock:
            return Image(self._disk.image(how), self.flushed)
