"""When a node accepts the corrupt snapshot of its leader, node 2, and which database it then keeps."""

import asyncio
import errno
import os
from contextlib import suppress
from types import SimpleNamespace

import pytest
from raftstorage.node.datadir.integrity_record import PREVIOUS_DATABASE, read_record
from raftstorage.node.engine.types import Checkpoint
from raftstorage.node.integrity.snapshot_guard import MIN_SEARCHES, IncomingGuard, OutgoingGuard
from raftstorage.node.raft.membership import Membership
from raftstorage.node.replica.snapshots import SnapshotPostponed
from raftstorage.node.replica.state import UNRESPONSIVE_SECONDS
from raftstorage.node.snapshots.receiver import FetchedSnapshot
from raftstorage.node.snapshots.types import SnapshotRefused

from tests.unit.node.integrity.mock_node import DATA, INTACT, TEMPORARY, MockNode
from tests.unit.node.snapshots.sources import NODE

OFFER = SimpleNamespace(from_node=2, index=9)
CORRUPT, FROM_FOLLOWER = (FetchedSnapshot(NODE / name, 9, 1, b"") for name in ("corrupt", "intact"))
KEPT = NODE / PREVIOUS_DATABASE


def make_status(**changes):
    return SimpleNamespace(
        **{"applied_index": 9, "disk_full": False, "needed_voters": None, "zone_note": None} | changes
    )


class Receiver(MockNode):
    def __init__(self):
        super().__init__()
        self.statuses[2] = make_status(needed_voters={1})
        self.results = {CORRUPT.path: DATA}
        self.checker.side_effect = lambda request: self.results.get(request.directory, INTACT)
        self.installer.fetch.side_effect = self.fetch
        self.driver.databases.checkpoint = self.checkpoint
        self.guard = IncomingGuard(
            self.driver, self.snapshots, self.installer, self.marker, self.inspector, self.transfers
        )

    async def fetch(self, peer, wanted):
        return CORRUPT if peer == 2 else FROM_FOLLOWER

    def checkpoint(self, directory):
        self.disk.put(directory / "CURRENT", b"active")
        return Checkpoint(5, 1, b"")

    def search(self, count=MIN_SEARCHES):
        for _ in range(count):
            with suppress(SnapshotPostponed):
                return asyncio.run(self.guard.choose(OFFER))
        return None


@pytest.fixture
def node():
    return Receiver()


@pytest.mark.parametrize(
    ("statuses", "is_voter", "accepts"),
    [
        ({2: {"needed_voters": {1}}, 3: {}}, True, True),
        ({2: {"needed_voters": set()}}, True, False),
        # An older leader reports no needed voters.
        ({2: {}, 3: {}}, True, False),
        ({2: {}, 3: {"applied_index": 8}}, True, True),
        ({2: {}, 3: {"disk_full": True}}, True, True),
        ({3: {}}, True, True),
        ({2: {}}, False, False),
    ],
)
def test_intact_data_gives_way_only_if_commits_need_the_node(node, statuses, is_voter, accepts):
    node.statuses = {number: make_status(**changes) for number, changes in statuses.items()}
    if not is_voter:
        node.driver.membership = Membership.initial({2: "b:1", 3: "c:1"})
    assert node.search() == (CORRUPT if accepts else None)
    assert bool(read_record(NODE, node.disk).finding) == node.disk.is_directory(KEPT) == accepts


@pytest.mark.parametrize(("applied", "damage"), [(0, INTACT), (5, DATA)], ids=["empty", "corrupt"])
def test_a_node_without_intact_data_does_not_wait_until_it_is_needed(node, applied, damage):
    node.statuses[2].needed_voters, node.driver.applied_index = set(), applied
    node.confirm(damage)
    assert node.search() == CORRUPT
    assert node.disk.is_directory(KEPT) == bool(applied)


def test_the_searches_of_an_earlier_lag_do_not_count(node):
    for _ in range(2):
        node.driver.applied_index += 1
        assert node.search(MIN_SEARCHES - 1) is None


def test_a_snapshot_that_turns_out_intact_leaves_no_mark(node):
    node.checker.side_effect = [DATA] * MIN_SEARCHES + [INTACT]
    assert node.search() and not node.marker.is_set and not node.disk.is_directory(KEPT)


@pytest.mark.parametrize(
    ("has_older", "known", "found", "expected"),
    [
        (False, INTACT, DATA, b"active"),
        (False, DATA, DATA, b"active"),
        (True, INTACT, INTACT, b"active"),
        (True, INTACT, DATA, b"older"),
        (True, DATA, INTACT, b"older"),
    ],
)
def test_which_database_is_kept(node, has_older, known, found, expected):
    if has_older:
        node.disk.put(KEPT / "CURRENT", b"older")
    node.confirm(known)
    node.results[TEMPORARY] = found
    assert node.search() == CORRUPT
    assert node.disk.read_all(KEPT / "CURRENT") == expected


@pytest.mark.parametrize(
    ("known", "error", "accepts"),
    [(INTACT, errno.EIO, False), (DATA, errno.ENOSPC, False), (DATA, errno.EIO, True)],
)
def test_only_its_own_damage_excuses_a_database_from_being_kept(node, known, error, accepts):
    node.confirm(known)
    node.disk.fails = lambda step: error * (str(TEMPORARY) in step)
    if accepts:
        assert node.search() == CORRUPT
    else:
        with pytest.raises(SnapshotRefused, match="cannot prepare"):
            node.search()


@pytest.mark.parametrize("is_needed", [False, True])
@pytest.mark.parametrize("source", ["working", "stalled", "disconnected"])
def test_a_fetch_from_a_follower_is_abandoned_only_if_it_delays_commits(node, source, is_needed):
    async def fetch_slowly(peer, wanted):
        if peer == 3 and source == "disconnected":
            node.intact_peers.clear()
            del node.statuses[3]
        node.tick()
        try:
            await asyncio.sleep(0)
        finally:
            node.tick()  # a cancelled fetch needs time to clean up
        return await node.fetch(peer, wanted)

    note = SimpleNamespace(disk_wait_seconds=UNRESPONSIVE_SECONDS) if source == "stalled" else None
    node.statuses = {2: make_status(needed_voters={1} if is_needed else set()), 3: make_status(zone_note=note)}
    node.intact_peers, node.installer.fetch.side_effect = {3}, fetch_slowly
    assert node.search(1) == (None if is_needed and source != "working" else FROM_FOLLOWER)


@pytest.mark.parametrize(("error", "is_marked"), [(errno.EIO, True), (errno.EMFILE, False)])
def test_exhausted_resources_do_not_mark_a_sender(node, error, is_marked):
    OutgoingGuard(node.marker, node.inspector).report(OSError(error, os.strerror(error)))
    assert node.marker.is_set == is_marked
