"""A mock clock, so that the months of a retention rule pass in seconds."""

import inspect
import os
import sys
import time
from datetime import UTC, datetime
from types import SimpleNamespace

from raftstorage.node.embedded import service
from raftstorage.node.monitoring import activity
from raftstorage.node.peers import clock
from raftstorage.node.service import storage
from raftstorage.node.service.writes import periods
from raftstorage.ops.backups.job import BackupJob

DAY = 86400


class SimulatedTime:
    """Replaces `time.time` for the whole process, including an embedded database.

    `error` is added for the backup code only: it is the error of the clock of the machine that runs the backup.
    """

    def __init__(self, monkeypatch, start):
        self.error = 0
        self._dated = set()
        self.set(datetime.fromisoformat(start).replace(tzinfo=UTC).timestamp())
        real = time.time
        monkeypatch.setattr(time, "time", lambda: self._offset + time.monotonic())
        # Moving this clock stands for time that has passed, which a node must not take for a step of its clock.
        monkeypatch.setattr(periods, "MIN_STEP_SECONDS", float("inf"))
        # Files have the real time until `date_files`, which a run must not record as the store's clock.
        self.compare_clocks = BackupJob._compare_clocks
        monkeypatch.setattr(BackupJob, "_compare_clocks", lambda self: None)
        # These modules bind the clock as a default argument.
        for module in (service, activity, clock, storage):
            for _, cls in inspect.getmembers(module, inspect.isclass):
                init = cls.__init__
                if real in (defaults := getattr(init, "__defaults__", None) or ()):
                    replaced = tuple(time.time if each is real else each for each in defaults)
                    monkeypatch.setattr(init, "__defaults__", replaced)
                for name, default in (getattr(init, "__kwdefaults__", None) or {}).items():
                    if default is real:
                        monkeypatch.setitem(init.__kwdefaults__, name, time.time)
        local = SimpleNamespace(**vars(time) | {"time": lambda: time.time() + self.error})
        for name, module in list(sys.modules.items()):
            if (
                name.startswith(("raftstorage.client.backup.", "raftstorage.ops.backups."))
                and getattr(module, "time", None) is time
            ):
                monkeypatch.setattr(module, "time", local)

    def set(self, seconds):
        self.now = seconds
        self._offset = seconds - time.monotonic()

    def advance(self, seconds):
        self.set(self.now + seconds)

    def today(self):
        return str(datetime.fromtimestamp(self.now, UTC).date())

    def date_files(self, directory, at=None):
        """Give the files that were written since the last call the simulated time, or the time `at`."""
        at = at or self.now
        for path in directory.rglob("*"):
            if path.is_file() and (path, path.stat().st_mtime_ns) not in self._dated:
                os.utime(path, (at, at))
                self._dated.add((path, path.stat().st_mtime_ns))
