"""A commit hint counts only for the log record that was applied, and a torn write leaves the previous hint."""

import asyncio
import errno
import random
from contextlib import suppress
from pathlib import Path
from unittest import mock

import pytest
from raftstorage.node.datadir.commit_hint import FILE, CommitHint
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.node.wal import Wal

from tests.simulation.disk import LOG, SimFiles
from tests.simulation.model_disk import ModelDisk
from tests.simulation.snapshots import POWER_CUTS

ROOT = Path("/")


class Directory:
    """A log with three entries and a hint for the second, on simulated disks."""

    def __init__(self, seed=0):
        self.files, self.disk = SimFiles(random.Random(seed), lambda point: None), ModelDisk(random.Random(seed))
        self.restart()
        self.write(1)
        self.older_copy = self.files.image(power=False)
        self.restart()
        self.write(2)
        self.write(3)
        self.save(2)

    def restart(self):
        self.wal = Wal.open(LOG, segment_bytes=1024, files=self.files)
        self.hint = CommitHint(ROOT, self.wal, self.disk)
        return self.hint.index

    def write(self, index, term=1, data=b"data"):
        self.wal.write(None, [Entry(term, index, EntryKind.COMMAND, data)])

    def save(self, index):
        self.hint.save(self.wal.read_fingerprint(index))

    def restore(self, image):
        self.files.restore(image)
        self.restart()


#: What may happen to the log while nothing updates the hint, as under an older release, and the hint afterwards.
CHANGES = {
    "more segments": (lambda d: d.write(4, data=bytes(2000)), 2),
    "later entry replaced": (lambda d: d.write(3, term=2), 2),
    "snapshot before the entry": (lambda d: d.wal.reset(1, 1), 2),
    "copied": (lambda d: d.restore(d.files.image(power=True)), 2),
    "entry replaced": (lambda d: d.write(2, term=2), 0),
    "equal entry after another history": (lambda d: (d.write(1, data=b"else"), d.write(2)), 0),
    "compacted": (lambda d: d.wal.write_base(2), 0),
    "snapshot of another history": (lambda d: (d.wal.reset(1, 2), d.write(2)), 0),
    "equal log of another node": (lambda d: d.restore(Directory(seed=1).files.image(power=False)), 0),
    "older copy": (lambda d: d.restore(d.older_copy), 0),
    "older copy with other data": (lambda d: (d.restore(d.older_copy), d.write(2, data=b"else")), 0),
    "older copy with another term": (lambda d: (d.restore(d.older_copy), d.write(2, term=2)), 0),
    "hint deleted": (lambda d: d.disk.remove(ROOT / FILE), 0),
}


@pytest.mark.parametrize(("change", "expected"), CHANGES.values(), ids=CHANGES)
def test_a_hint_counts_only_while_the_log_has_its_record(change, expected):
    directory = Directory()
    change(directory)
    assert directory.restart() == expected


def test_a_truncated_or_corrupt_hint_is_ignored():
    directory = Directory()
    intact = directory.disk.read_all(ROOT / FILE)
    for at in range(len(intact)):
        for content in (intact[:at], intact[:at] + bytes([intact[at] ^ 1]) + intact[at + 1 :]):
            directory.disk.put(ROOT / FILE, content)
            assert directory.restart() == 0


@pytest.mark.parametrize("how", ["kill", *POWER_CUTS])
def test_an_interrupted_save_leaves_one_of_the_two_hints(how):
    found = []
    for steps in range(8):
        directory = Directory(steps)
        disk, end = directory.disk, len(directory.disk.steps) + steps
        disk.fails = lambda step, disk=disk, end=end: errno.EIO * (len(disk.steps) > end)
        with suppress(OSError):
            directory.save(3)
        disk.fails = lambda step: 0
        disk.end(how)
        found.append(directory.restart())
    assert (found[0], set(found), found[-1]) == (2, {2, 3}, 3)


def test_a_full_disk_is_logged_once_and_a_failed_disk_is_fatal(caplog):
    directory = Directory()
    directory.disk.fails = lambda step: errno.ENOSPC
    directory.save(3)
    directory.save(3)
    assert (directory.hint.index, caplog.text.count("may be stale")) == (2, 1)
    directory.disk.fails = lambda step: errno.EIO
    with pytest.raises(OSError, match="Input/output"):
        directory.save(3)


def test_a_segment_that_has_lost_the_hinted_entry_is_logged(caplog):
    directory = Directory()
    directory.restore(directory.older_copy)
    assert "the log ends at entry 1, but this node had applied entry 2" in caplog.text


@pytest.mark.parametrize(
    ("applied", "flushed", "is_saved"), [(3, 0, True), (2, 0, False), (3, 3, False), (9, 0, False)]
)
def test_the_hint_is_saved_only_for_a_logged_entry_that_a_crash_would_undo(applied, flushed, is_saved):
    hint, in_thread = Directory().hint, mock.AsyncMock(side_effect=lambda save: save())
    with (
        mock.patch("raftstorage.node.datadir.commit_hint.asyncio", wraps=asyncio) as timer,
        suppress(TimeoutError),
    ):
        timer.sleep = mock.AsyncMock(side_effect=[None, None, TimeoutError])
        asyncio.run(hint.save_forever(mock.Mock(applied_index=applied, durable_index=flushed), in_thread, 2.0))
    assert (in_thread.call_count, hint.index) == ((1, 3) if is_saved else (0, 2))
