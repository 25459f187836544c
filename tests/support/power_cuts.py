"""A model of what a power cut may lose, for code that writes real files.

The model promises only what POSIX does: a file has the contents, and a directory has the entries, that it had at
its last sync. Real journals keep more, and so hide a missing sync of a directory. Only syncs by this process's
Python code count.
"""

import importlib
import os
import threading
from contextlib import suppress
from pathlib import Path

from raftstorage.proto.util import files


def _read_state(path):
    if path.is_symlink():
        return None
    if path.is_dir():
        state = {}
        for entry in path.iterdir():
            with suppress(FileNotFoundError):  # another thread has removed the entry
                state[entry.name] = entry.lstat().st_ino
        return state
    return path.read_bytes()


class PowerCutModel:
    """Records the syncs below the empty directory `root`. These syncs are mocks, which never reach the disk."""

    def __init__(self, root, monkeypatch):
        self.root = root
        self.syncs = 0
        self._synced = {}  # by inode
        self._descriptors = []  # an open file keeps its inode number, which a new file would otherwise reuse
        # Without this lock, a slow thread could overwrite the state of a later sync with an older state.
        self._lock = threading.Lock()
        self._monkeypatch = monkeypatch
        # FileStorage binds `os.fsync` when it is imported.
        monkeypatch.setattr(importlib.import_module("ZODB.FileStorage.FileStorage"), "fsync", self._sync)
        for name in ("fsync", "fdatasync"):
            monkeypatch.setattr(os, name, self._sync)
        monkeypatch.setattr(os, "sync", self.sync_all)
        monkeypatch.setattr(files, "_F_FULLFSYNC", None)

    def close(self):
        for descriptor in self._descriptors:
            os.close(descriptor)

    def _sync(self, descriptor):
        path = Path(f"/proc/self/fd/{descriptor}").readlink()
        if path.is_relative_to(self.root):
            with self._lock:
                self.syncs += 1
                self._record(path)

    def sync_all(self):
        with self._lock:
            self.syncs += 1
            for path in (self.root, *self.root.rglob("*")):
                self._record(path)

    def _record(self, path):
        inode = path.lstat().st_ino
        if inode not in self._synced:
            self._descriptors.append(os.open(path, os.O_PATH | os.O_NOFOLLOW))
        self._synced[inode] = _read_state(path)

    def forget(self, *paths):
        """Imitate a process that was killed before it synced these paths."""
        for path in paths:
            self._synced[path.lstat().st_ino] = {} if path.is_dir() else b""

    def has_durable_contents(self, path):
        return path.is_symlink() or self._synced.get(path.lstat().st_ino, b"") == path.read_bytes()

    def has_durable_name(self, path):
        return path == self.root or (
            self._synced.get(path.parent.stat().st_ino, {}).get(path.name) == path.lstat().st_ino
            and self.has_durable_name(path.parent)
        )

    def may_reappear(self, path):
        """Return whether a cut may bring back a name that was deleted or renamed."""
        return path.name in self._synced.get(path.parent.stat().st_ino, {})

    def find_losses(self, ignore=()):
        """Describe the files that a cut may lose now, except those matching a pattern in `ignore`."""
        paths = [path for path in self.root.rglob("*") if path.is_symlink() or path.is_file()]
        assert paths, "nothing was written"
        paths = [path for path in paths if not any(map(path.match, ignore))]
        return [f"name of {path}" for path in paths if not self.has_durable_name(path)] + [
            f"contents of {path}" for path in paths if not self.has_durable_contents(path)
        ]

    def before_naming(self, check):
        """Call `check(source, target)` before each rename or link below the root."""

        def watch(real):
            def call(source, target, **options):
                if Path(target).is_relative_to(self.root):
                    check(Path(source), Path(target))
                return real(source, target, **options)

            return call

        for name in ("link", "rename", "replace"):
            self._monkeypatch.setattr(os, name, watch(getattr(os, name)))
