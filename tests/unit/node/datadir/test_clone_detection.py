"""Clone detection refuses a stale copy of a directory, and never refuses a node that was not copied."""

from __future__ import annotations

import errno
import random
from itertools import count, product
from pathlib import Path
from unittest.mock import Mock

import pytest
from raftstorage.node.datadir import clone_detection
from raftstorage.node.datadir.clone_detection import FILE, CloneDetector, record_start, record_stop
from raftstorage.node.peers.health import PeerProblem, is_rejected_by_cluster
from raftstorage.proto import raft_pb2 as pb

from tests.simulation.model_disk import CRASH_MODES, Crash, ModelDisk

NODE, COPY = Path("/node"), Path("/copy")
INSTANCE = "ab" * 16
#: The disk operations involved in recording a start.
STEPS = ("begin", "write", "sync /node/", "rename", "sync /node")


@pytest.fixture(autouse=True)
def few_marks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clone_detection, "MAX_START_TOKENS", 4)


def new_disk(seed: int = 0) -> ModelDisk:
    disk = ModelDisk(random.Random(seed))
    disk.put(NODE / "node.json", b"{}")
    return disk


def started(disk: ModelDisk, node: Path = NODE) -> pb.RestartRecord:
    found = record_start(node, disk)
    assert found is not None
    return found


def copied(disk: ModelDisk) -> None:
    disk.put(COPY / FILE, disk.read_all(NODE / FILE))


@pytest.mark.parametrize(
    ("events", "crashes"),
    [
        ("serve", 0),
        ("serve stop serve", 0),
        ("serve serve", 1),
        ("tool serve", 0),  # a restore
        ("tool serve serve serve", 2),
        ("serve tool serve", 0),  # a recovery
        ("serve copy serve", 0),  # a copy of a running node
        ("serve copy serve serve", 1),
    ],
)
def test_only_a_server_that_did_not_stop_has_crashed(events: str, crashes: int, monkeypatch) -> None:
    monkeypatch.setattr(clone_detection, "time", Mock(time=count(1.0).__next__))  # a mock clock
    disk, inode = new_disk(), 1
    for event in events.split():
        if event == "stop":
            record_stop(NODE, disk)
        elif event == "copy":
            inode += 1
        else:
            starts = record_start(NODE, disk, inode, is_server=event == "serve")
    assert starts is not None
    assert len(set(starts.times) - set(starts.planned_times)) == crashes


def test_the_latest_start_times_are_kept() -> None:
    disk = new_disk()
    times = [list(started(disk).times) for _ in range(clone_detection.MAX_START_TIMES + 5)]
    assert [len(each) for each in times[:3]] == [1, 2, 3]
    assert times[-1][:-1] == times[-2][1:] and len(times[-1]) == clone_detection.MAX_START_TIMES
    assert times[-1] == sorted(times[-1])


def test_start_times_from_a_fast_clock_are_not_left_in_the_future(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = new_disk()
    with monkeypatch.context() as patched:
        patched.setattr(clone_detection.time, "time", lambda: 9000.0)
        started(disk)
    monkeypatch.setattr(clone_detection.time, "time", lambda: 5000.0)
    assert list(started(disk).times) == [5000.0, 5000.0]


# ---- nodes that were never copied --------------------------------------------------------------------------


def test_a_node_that_was_never_copied_is_never_refused() -> None:
    """This holds despite crashes, power cuts and disk errors, and when peers see a start late or never."""
    for seed in range(200):
        rng = random.Random(seed)
        disk = new_disk(seed)
        peers = [CloneDetector() for _ in range(3)]
        late = pb.RestartRecord()
        for _ in range(40):
            failing = rng.choice(STEPS) if rng.random() < 0.2 else "nothing"
            disk.fails = lambda step, failing=failing: errno.EIO if step.startswith(failing) else 0  # type: ignore[misc]
            disk.crash_at = rng.randrange(8) if rng.random() < 0.3 else None
            try:
                # or the node runs an older release
                tokens = record_start(NODE, disk) if rng.random() < 0.9 else None
            except Crash:
                tokens = None
            else:
                for peer in rng.sample(peers, rng.choice((0, 0, 1, 2, 3))):
                    assert peer.accept(INSTANCE, tokens or pb.RestartRecord()), seed
                    if rng.random() < 0.1:
                        peer.accept(INSTANCE, late)  # the sender has exited, so the result is unused
            late = tokens or late
            disk.fails = lambda step: 0
            disk.end(rng.choice(CRASH_MODES))
            if rng.random() < 0.03 and FILE in disk.names(NODE):
                disk.flip(NODE / FILE, rng.randrange(len(disk.read_all(NODE / FILE))))
            if rng.random() < 0.1:
                peers[rng.randrange(3)] = CloneDetector()


def test_a_moved_directory_is_accepted() -> None:
    disk, peer = new_disk(), CloneDetector()
    for _ in range(3):
        assert peer.accept(INSTANCE, started(disk))
    copied(disk)
    for _ in range(10):
        assert peer.accept(INSTANCE, started(disk, COPY))


# ---- copied nodes ------------------------------------------------------------------------------------------


def test_a_peer_accepts_only_the_first_of_two_copies() -> None:
    """This holds however often each copy restarts, and however many start tokens are kept."""
    for seed in range(60):
        rng = random.Random(seed)
        disk, peer = new_disk(seed), CloneDetector()
        for _ in range(rng.randint(1, 10)):
            assert peer.accept(INSTANCE, started(disk))
        copied(disk)
        first = rng.choice((NODE, COPY))
        assert peer.accept(INSTANCE, started(disk, first))
        for _ in range(40):
            one = rng.choice((NODE, COPY))
            assert peer.accept(INSTANCE, started(disk, one)) == (one == first), seed


def test_a_restored_backup_is_refused() -> None:
    disk, peer = new_disk(), CloneDetector()
    assert peer.accept(INSTANCE, started(disk))
    copied(disk)
    for _ in range(10):
        assert peer.accept(INSTANCE, started(disk))
    for _ in range(20):
        assert not peer.accept(INSTANCE, started(disk, COPY))
    assert peer.accept(INSTANCE, started(disk))
    assert peer.accept("cd" * 16, started(disk, COPY)), "a different directory id must be accepted"


def test_the_number_of_tracked_directories_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clone_detection, "MAX_TRACKED_DIRECTORIES", 5)
    disk, peer = new_disk(), CloneDetector()
    for number in range(20):
        assert len(started(disk).tokens) <= 4
        assert peer.accept(f"{number:032x}", started(disk))
    assert len(peer._latest) == 5


# ---- when a refused node must exit -------------------------------------------------------------------------


@pytest.mark.parametrize("others", range(1, 7))
def test_two_copies_never_both_keep_running(others: int) -> None:
    """Each peer saw one of the two copies first, and refuses the other."""
    peers = range(2, 2 + others)
    for seen_first in product((0, 1), repeat=others):
        ended = [
            is_rejected_by_cluster(
                1,
                frozenset({1, *peers}),
                [
                    PeerProblem(peer, "", "copy", True)
                    for peer, who in zip(peers, seen_first, strict=True)
                    if who != one
                ],
            )
            for one in (0, 1)
        ]
        assert any(ended)
        assert not ended[0] or any(seen_first), "copy 0 exited although no peer had seen the other copy first"


def test_when_a_node_with_the_wrong_directory_exits() -> None:
    problems = [PeerProblem(peer, "", "instance", True) for peer in (2, 3, 4)]
    assert is_rejected_by_cluster(1, frozenset({1, 2, 3, 4, 5}), problems)
    assert not is_rejected_by_cluster(1, frozenset({1, 2, 3, 5, 6}), problems), (
        "two of five voters are not a majority"
    )
    assert not is_rejected_by_cluster(1, frozenset(), problems), (
        "a node that does not know the voters must not exit"
    )
    rejected_peers = [PeerProblem(peer, "", kind, False) for peer in (2, 3) for kind in ("copy", "instance")]
    assert not is_rejected_by_cluster(1, frozenset({1, 2, 3}), rejected_peers), (
        "peers that this node rejects must not count"
    )
