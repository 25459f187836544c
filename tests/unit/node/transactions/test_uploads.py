"""The upload scheduler's removals, repeated chunks and window. The log is a mock that applies on demand."""

from dataclasses import replace
from unittest.mock import Mock

import pytest
from raftstorage.node.engine.schema import UPLOAD_OVERHEAD_BYTES
from raftstorage.node.raft.membership import Membership
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.node.transactions.uploads import EXPIRY_INTERVAL_SECONDS, IDLE_TIMEOUT_MS, UploadScheduler
from raftstorage.proto import DISCARD_UPLOADS_LEVEL
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import change
from tests.support.mock_leader import MockLeader
from tests.unit.node.engine.blob_commands import OTHER, UP, commit, with_blob


class Leader(MockLeader):
    def __init__(self):
        super().__init__()
        membership = replace(Membership.initial({1: "one:1", 2: "two:2"}), level=DISCARD_UPLOADS_LEVEL)
        self.engine.apply(Entry(1, 1, EntryKind.MEMBERSHIP, membership.encode()))
        self.time, self.events, self.other_commits = 1.0, [], Mock(return_value=0)
        self.uploads = UploadScheduler(self.engine, self, lambda: self.time, 4, other_commits=self.other_commits)
        self.on_applied.append(self.uploads.on_applied)

    def send(self, offset, data, upload_id=UP):
        chunk = pb.BlobChunk(upload_id=upload_id, offset=offset, data=data)
        self.uploads.add_chunk("session", chunk, self.events.append)


@pytest.fixture
def leader():
    """A leader that has stored an upload of three bytes."""
    leader = Leader()
    leader.send(0, b"abc")
    leader.apply()
    leader.events.clear()
    return leader


@pytest.mark.parametrize(
    ("offset", "data", "entries", "sizes"),
    [
        (0, b"", 1, [3, 5]),
        (0, b"abc", 1, [3, 5]),
        (3, b"de", 1, [5, 5]),
        (3, b"def", 2, [5, 6]),
        (5, b"f", 2, [5, 6]),
        (6, b"g", 1, [3, 5]),
    ],
    ids=["query", "stored", "in the log", "overlapping", "next", "after a gap"],
)
def test_only_new_bytes_enter_the_log_and_only_stored_bytes_are_confirmed(leader, offset, data, entries, sizes):
    leader.send(3, b"de")
    leader.send(offset, data)
    assert leader.backlog.items == entries
    leader.apply()
    assert [event.blob_stored.size for event in leader.events] == sizes
    assert leader.events[0] is not leader.events[1]
    assert (leader.uploads.amount_of("session"), leader.uploads.unapplied_bytes) == ((0, 0), 0)
    assert not (leader.uploads._tails or leader.uploads._usage_by_owner)
    assert leader.engine.blobs.upload_bytes == sizes[-1] + UPLOAD_OVERHEAD_BYTES


def test_discarded_uploads_count_as_free_until_they_are_removed(leader):
    uploads = leader.uploads
    leader.send(0, b"x", OTHER)
    for upload_ids in ([b"unknown"], [UP], [UP, OTHER], [OTHER]):
        uploads.discard(upload_ids)
    assert (leader.backlog.items, uploads.discarded_bytes) == (3, 3)
    for discarded_bytes, sizes in ((3, [3, 1]), (0, [None, 1]), (0, [None, None])):
        leader.apply(1)
        assert uploads.discarded_bytes == discarded_bytes
        assert [leader.engine.blobs.upload_size(each) for each in (UP, OTHER)] == sizes
    assert leader.engine.blobs.upload_bytes == 0


def test_a_removal_is_proposed_again_after_a_change_of_leader(leader):
    leader.time += IDLE_TIMEOUT_MS / 1000 + 1
    for entries in (2, 4):
        for _ in range(2):
            leader.uploads.discard([UP])
            leader.uploads.tick(0.0)
        assert (leader.backlog.items, leader.uploads.discarded_bytes) == (entries, 3)
        leader.uploads.on_leadership_lost()
        assert leader.uploads.discarded_bytes == 0


@pytest.mark.parametrize(
    ("idle_seconds", "restored", "leads", "is_renewed"),
    [(600, True, True, True), (599, True, True, False), (600, False, True, False), (600, True, False, False)],
)
def test_the_query_of_a_copy_renews_an_idle_upload_once(leader, idle_seconds, restored, leads, is_renewed):
    leader.time, leader.leads = leader.time + idle_seconds, leads
    for upload_id in (UP, UP, OTHER):
        query = pb.BlobChunk(upload_id=upload_id, restored=restored)
        leader.uploads.add_chunk("session", query, leader.events.append)
    assert leader.backlog.items == is_renewed
    leader.apply()
    assert [event.blob_stored.size for event in leader.events] == [3, 3, 0]
    leader.time, leader.leads = IDLE_TIMEOUT_MS / 1000 + 2, True
    leader.uploads.tick(0.0)
    leader.apply()
    assert (leader.engine.blobs.find_missing_upload(with_blob(1, b"abc").records) is None) == is_renewed


@pytest.mark.parametrize("data", [b"x", b"xy"])
@pytest.mark.parametrize("removal", ["discard", "expiry", "commit"])
def test_a_renewal_behind_the_removal_of_its_upload_stores_no_wrong_byte(data, removal):
    leader = Leader()
    leader.send(0, data)
    leader.apply()
    leader.time += IDLE_TIMEOUT_MS
    {
        "discard": lambda: leader.uploads.discard([UP]),
        "expiry": lambda: leader.uploads.tick(0.0),
        "commit": lambda: leader.propose_many(commit(10, with_blob(1, data))),
    }[removal]()
    leader.uploads.add_chunk("session", pb.BlobChunk(upload_id=UP, restored=True), leader.events.append)
    assert leader.backlog.items == 2
    leader.apply()
    upload = leader.engine.blobs.find_upload(UP)
    assert upload is None or leader.engine.chunk_store.read_chunk(upload.number, 0) == data


def test_renewals_in_the_log_are_limited(leader, monkeypatch):
    monkeypatch.setattr("raftstorage.node.transactions.uploads.MAX_UNAPPLIED_RENEWALS", 1)
    leader.send(0, b"x", OTHER)
    leader.apply()
    leader.time += 600
    for upload_id in (UP, OTHER):
        leader.uploads.add_chunk("session", pb.BlobChunk(upload_id=upload_id, restored=True), leader.events.append)
    assert leader.backlog.items == 1


def test_a_deposed_leader_retains_nothing(leader):
    leader.leads, leader.time = False, IDLE_TIMEOUT_MS
    leader.send(3, b"d")
    leader.uploads.discard([UP])
    leader.uploads.tick(0.0)
    assert [event.failure.reason for event in leader.events] == [pb.NOT_LEADER]
    assert (leader.uploads.amount_of("session"), leader.uploads.discarded_bytes) == ((0, 0), 0)
    leader.leads = True
    for now, entries in ((EXPIRY_INTERVAL_SECONDS - 1, 0), (EXPIRY_INTERVAL_SECONDS, 1)):
        leader.uploads.tick(now)
        assert leader.backlog.items == entries


@pytest.mark.parametrize("committer", ["nobody", "the uploader", "another client", "another database"])
def test_only_an_unrelated_commit_shrinks_the_window(leader, committer):
    leader.uploads.quiet_after_bytes = 3
    transaction = {"the uploader": with_blob(1, b"abc"), "another client": change(1)}.get(committer)
    leader.propose_many(commit(10, transaction) if transaction else [])
    leader.other_commits.return_value = int(committer == "another database")
    leader.send(0, b"x", OTHER)
    leader.apply()
    for offset in range(1, 9):
        leader.send(offset, b"x", OTHER)
    assert leader.backlog.items == (4 if committer.startswith("another") else 8)


def test_a_chunk_that_repeats_a_file_waits_for_its_entry(leader):
    leader.uploads.add_file(pb.BlobFileCommand(upload_id=OTHER, file=b"malformed", size=2), leader.events.append)
    leader.send(0, b"ab", OTHER)
    assert (leader.backlog.items, leader.uploads.unapplied_bytes, leader.events) == (1, 0, [])
    assert pb.Command.FromString(leader.log[0].data).blob_file.stamp == 1000
    leader.apply()
    assert [event.failure.reason for event in leader.events] == [pb.INVALID] * 2
    assert leader.uploads._window_use.amount() == (0, 0) and not leader.uploads._tails
