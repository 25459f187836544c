"""Restores into a directory die at random steps, while a user changes the directory in between.

The oracle is the list of what the user has created. It knows nothing of the restore's records.
"""

import itertools
import os
import random
import shutil
import threading
from contextlib import contextmanager, suppress
from unittest import mock

import pytest
from raftstorage.client.backup.stores import BackupError
from raftstorage.client.locks import FileLock
from raftstorage.ops.backups.restore import WORK_PREFIX, build_directory

NODE_FILES = ("log/data", "db/data", "db/sub/data", "start.json", "node.json")
IGNORED_FILES = (".keep", "lost+found/data", "../.target-old/data", f"{WORK_PREFIX}notes/data")
USER_FILES = (*NODE_FILES, *IGNORED_FILES, "notes", "lock", "log/notes", "db/sub/notes")
CHANGES = ("open", "mkdir", "rename", "replace", "unlink", "rmdir")
#: The calls that count as steps, and a bound on their number. The moves are few, but matter most.
STEP_KINDS = ((CHANGES, 35), (("replace",), 7), (("replace",), 7), (("unlink", "rmdir"), 10))


class Death(BaseException):
    """Imitates `kill -9`."""


@contextmanager
def die_at(counted, step):
    """Fail this thread's changes to the file system from a counted call on, and then release its locks."""
    steps, thread, locks = [], threading.current_thread(), []

    def make_failing(name):
        function = getattr(os, name)

        def call(*args, **kwargs):
            if threading.current_thread() is thread and (name != "open" or args[1] & os.O_CREAT):
                if name in counted:
                    steps.append(name)
                if len(steps) > step:
                    raise Death
            return function(*args, **kwargs)

        return call

    def acquire(path, original=FileLock.try_acquire):
        locks.append(lock := original(path))
        return lock

    def release(lock, original=FileLock.release):
        locks.remove(lock)  # a release closes the descriptor even if it fails
        original(lock)

    with (
        mock.patch.multiple(os, **{name: make_failing(name) for name in CHANGES}),
        mock.patch.multiple(FileLock, try_acquire=acquire, release=release),
        suppress(Death),
    ):
        yield
    for lock in locks:
        os.close(lock._descriptor)


def restore_mock_node(target, text):
    """Return False if the restore refuses the directory."""
    try:
        with build_directory(target) as node:
            for name in NODE_FILES:
                (node / name).parent.mkdir(parents=True, exist_ok=True)
                (node / name).write_text(text)
                os.utime(node / name, (1, 1))  # the user's changes come later, however coarse the clock is
    except BackupError:
        return False
    return True


class User:
    def __init__(self, rng, target):
        self.rng, self.target, self.files, self.numbers = rng, target, {}, itertools.count()

    def write(self, name):
        """Create a file, or overwrite it in place with a text of the same size."""
        path = self.target.parent / name[3:] if name.startswith("../") else self.target / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text := f"user {next(self.numbers):02}")
        self.files[path] = text

    def change(self):
        name = self.rng.choice(USER_FILES)
        if self.rng.random() < 0.3:  # a file system may give the inode of a deleted entry to the next new entry
            path = self.target / name.removeprefix("../").partition("/")[0]
            shutil.rmtree(path) if path.is_dir() else path.unlink(missing_ok=True)
            self.files = {file: text for file, text in self.files.items() if not file.is_relative_to(path)}
        if self.rng.random() < 0.8:
            self.write(name)

    def check(self):
        assert {path: path.read_text() for path in self.files if path.exists()} == self.files


@pytest.mark.parametrize("first_seed", range(0, 200, 50))
def test_a_restore_deletes_only_its_own_files_and_completes_or_refuses(tmp_path, monkeypatch, first_seed):
    for name in ("fsync", "fdatasync"):  # a kill loses no write
        monkeypatch.setattr(os, name, lambda descriptor: None, raising=False)
    for seed in range(first_seed, first_seed + 50):
        print("seed", seed)
        rng, target = random.Random(seed), tmp_path / str(seed) / "target"
        user, is_disturbed = User(rng, target), False
        (target if rng.random() < 0.85 else target.parent).mkdir(parents=True)
        for name in rng.sample(IGNORED_FILES, rng.randrange(3)):
            user.write(name)
        for attempt in range(rng.randint(1, 3)):
            if rng.random() < (0.3 if attempt else 0.05):
                user.change()
                is_disturbed = True
            counted, max_steps = rng.choice(STEP_KINDS)
            with die_at(counted, rng.randrange(max_steps)):
                restore_mock_node(target, f"tried {attempt}")
            user.check()
        if rng.random() < 0.6:
            user.change()
            is_disturbed = True

        before = {path: path.read_text() for path in target.glob("[!.]*/**/data")}
        is_restored = restore_mock_node(target, "repeated")
        user.check()
        if not is_restored:
            assert {path: path.read_text() for path in before} == before
        if is_restored or not is_disturbed:  # an undisturbed directory is refused only if it is complete
            (text,) = {(target / name).read_text() for name in NODE_FILES}
            assert (text == "repeated") == is_restored
