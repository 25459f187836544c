"""When an offloader works, what it reads and marks, and what it reports. The cluster and the clock are mocks."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from raftstorage.client.errors import ClientDisconnected
from raftstorage.ops.offloading import offloader
from raftstorage.ops.offloading.cluster import Epoch
from raftstorage.ops.offloading.errors import Fenced, Halted, NodeCannotRead, OffloadError
from raftstorage.ops.offloading.offloader import CHECK_INTERVAL_SECONDS, SWEEP_RETRY_SECONDS, Offloader, Settings
from raftstorage.ops.offloading.sweep import SweepResult
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.stores.interface import Refused, Unavailable
from raftstorage.proto.tids import Z64, next_tid, timestamp_tid

from tests.support.engine_commands import p64

EPOCH, NOW = Epoch(1, b"token"), 1_700_000_000
SETTINGS = Settings(after_seconds=100, min_size=10, sweep_seconds=10_000)


class Rig:
    """An offloader whose collaborators are mocks. The database has one blob of each size in `sizes`, by tid."""

    def __init__(self, monkeypatch):
        self.time, self.sizes, self.stored = 0.0, {}, set()
        self.reply = pb.OffloadReply(clock=NOW * 1000, state={"last_sweep_at": NOW * 1000})
        self.database = self.reply.databases.add(folder="default", cursor=p64(2), last_tid=p64(9), min_size=10)
        self.cluster, self.store = Mock(query=Mock(return_value=self.reply)), Mock(can_be_unmounted=False)
        self.ownership = Mock(begin_epoch=Mock(return_value=EPOCH), check=Mock(return_value=(EPOCH, None)))
        self.sweep, self.pages = Mock(return_value=SweepResult()), Mock(side_effect=self._list_pages)
        self.upload = Mock(side_effect=lambda store, blob, file: self.stored.add(blob))
        self.verify = Mock(return_value=Mock(defects=["lost"], defect_count=1))
        for name, value in {
            "time": Mock(monotonic=lambda: self.time),
            "OffloadClient": lambda connection: self.cluster,
            "Ownership": lambda *_: self.ownership,
            "Sweep": lambda *_, **__: Mock(run=self.sweep),
            "TransactionReader": lambda *_, **__: Mock(pages=self.pages),
            "download": Mock(),
            "upload": self.upload,
            "find_defect": lambda store, blob: "" if blob in self.stored else "is missing",
            "verify": self.verify,
        }.items():
            monkeypatch.setattr(offloader, name, value)
        monkeypatch.setattr("raftstorage.ops.retries.time", Mock())

    def _list_pages(self, first, last, only_local_blobs):
        assert only_local_blobs
        for tid, size in self.sizes.items():
            yield Mock(transactions=[Mock(tid=p64(tid), records=[Mock(oid=Z64, blob=pb.Blob(size=size))])])

    def start(self, **settings):
        open_database = lambda name: nullcontext(Mock(database_id=name))  # noqa: E731
        return Offloader(None, open_database, self.store, SETTINGS._replace(**settings))

    def list_marks(self):
        marks = [call.args[1] for call in self.cluster.mark.call_args_list]
        return [([blob.size for blob in mark.blobs], int.from_bytes(mark.cursor)) for mark in marks]


@pytest.fixture
def rig(monkeypatch):
    return Rig(monkeypatch)


@pytest.mark.parametrize(
    ("settings", "is_disk_low", "after", "age"),
    [
        ({}, False, p64(2), 100),
        ({}, True, p64(2), 0),
        ({"after_seconds": 0}, False, p64(2), 0),
        ({"min_size": 11}, False, p64(2), 100),
        ({"min_size": 9}, False, Z64, 100),
        ({"again": True}, False, Z64, 100),
    ],
)
def test_a_pass_reads_the_old_transactions_that_no_pass_has_covered(rig, settings, is_disk_low, after, age):
    rig.database.last_tid, rig.reply.low_disk_space = timestamp_tid(NOW + 5), is_disk_low
    job = rig.start(**settings)
    job.run_once()
    stop = timestamp_tid(NOW - age) if age else rig.database.last_tid
    assert rig.pages.call_args.args == (next_tid(after), stop)
    done = rig.cluster.mark.call_args.args[1]
    rig.database.cursor, rig.database.min_size = done.cursor, done.min_size
    job.run_once()
    assert rig.pages.call_count == rig.cluster.mark.call_count == 1


@pytest.mark.parametrize(("limit", "value"), [("MAX_MARKED_BLOBS", 2), ("MAX_BATCH_BYTES", 21)])
def test_a_full_batch_is_marked_with_a_cursor_before_its_last_transaction(rig, monkeypatch, limit, value):
    monkeypatch.setattr(offloader, limit, value)
    rig.sizes = {3: 9, 4: 10, 5: 11, 6: 20}
    preview = rig.start().preview()
    assert not (rig.list_marks() or rig.stored or rig.ownership.begin_epoch.called)
    rig.ownership.check.assert_called_once_with(dry_run=True)
    result = rig.start().run_once()
    assert rig.list_marks() == [([10, 11], 4), ([20], 9)]
    assert (preview.blobs, preview.bytes) == (result.blobs, result.bytes) == (3, 41)
    assert not rig.store.flush.called


def test_a_long_pass_repeats_the_checks_and_saves_its_progress(rig):
    def read_slowly(*arguments, **options):
        for number, page in enumerate(rig._list_pages(*arguments, **options)):
            rig.time += CHECK_INTERVAL_SECONDS * (number == 1)
            yield page

    rig.sizes, rig.pages.side_effect = {4: 10, 5: 1, 6: 12}, read_slowly
    rig.start().run_once()
    assert rig.list_marks() == [([10], 4), ([12], 9)]
    assert rig.ownership.check.call_count == rig.cluster.require_readers.call_count == 2


def test_an_object_whose_mark_had_an_unknown_outcome_is_not_rewritten(rig):
    rig.sizes, rig.cluster.mark.side_effect = {4: 10}, [ClientDisconnected("lost"), None]
    assert next(rig.start().follow()).blobs == 1
    assert (rig.upload.call_count, rig.store.flush.call_count) == (1, 1)
    assert rig.list_marks() == [([10], 9)] * 2


@pytest.mark.parametrize(
    ("error", "has_begun", "is_retried", "is_reported"),
    [
        (Unavailable("failed"), False, True, False),
        (Refused("failed"), False, False, False),
        (Refused("failed"), True, True, True),
        (ClientDisconnected("failed"), True, True, False),
        (NodeCannotRead("failed"), True, True, True),
        (OSError("failed"), True, True, True),
        (OffloadError("failed"), True, False, True),
        (Fenced("failed"), True, False, False),
        (Halted("failed"), True, False, False),
    ],
    ids=repr,
)
@pytest.mark.parametrize("follows", [False, True])
def test_which_errors_are_retried_and_reported(rig, error, has_begun, is_retried, is_reported, follows):
    (rig.cluster.mark if has_begun else rig.ownership.begin_epoch).side_effect = [error, EPOCH]
    with nullcontext() if follows and is_retried else pytest.raises(type(error)):
        next(rig.start().follow()) if follows else rig.start().run_once()
    problems = [call.kwargs["problem"] for call in rig.cluster.report.call_args_list]
    assert problems.count("failed") == is_reported
    assert not (follows and is_retried) or problems[-1] == ""


@pytest.mark.parametrize(
    ("error", "is_dropped", "continues"),
    [
        (OffloadError, False, True),
        (OffloadError, True, True),
        (Fenced, True, False),
        (NodeCannotRead, True, False),
    ],
)
def test_a_failing_database_does_not_hold_back_the_others(rig, error, is_dropped, continues):
    rig.reply.databases.add(name="shop", folder="shop", last_tid=p64(9))

    def mark(epoch, request):
        if request.folder == "default":
            rig.cluster.query.return_value = pb.OffloadReply(databases=rig.reply.databases[is_dropped:])
            raise error("failed")

    rig.cluster.mark.side_effect = mark
    with nullcontext() if is_dropped and continues else pytest.raises(error):
        rig.start().run_once()
    assert rig.cluster.mark.call_count == 1 + continues


@pytest.mark.parametrize(("after_seconds", "interval"), [(100, 10), (86_400, CHECK_INTERVAL_SECONDS)])
def test_a_pass_is_due_after_its_interval_or_when_disk_space_is_low(rig, after_seconds, interval):
    job = rig.start(after_seconds=after_seconds)
    for rig.time, rig.reply.low_disk_space, is_due in (
        (1, False, True),
        (interval, False, False),
        (interval + 1, False, True),
        (interval + 1, True, True),
    ):
        assert (job._run_due_work() is not None) == is_due
    assert (rig.sweep.call_count, rig.ownership.begin_epoch.call_count) == (0, 1)
    assert rig.cluster.report.call_count == 1 + (interval == CHECK_INTERVAL_SECONDS)
    rig.cluster.report.assert_called_with(EPOCH, has_finished_pass=True, problem="")


@pytest.mark.parametrize(
    ("outcome", "problem", "pause"),
    [
        (SweepResult(objects=8, pending=1, deleted=2, undeletable=3), "", 0),
        (SweepResult(objects=2, error="locked"), "could not delete", 0),
        (SweepResult(objects=7, pending=1, deleted=2, undeletable=3), "cannot be read", SETTINGS.sweep_seconds),
        (Unavailable("down"), "the sweep failed", SWEEP_RETRY_SECONDS),
    ],
)
def test_a_due_sweep_has_a_new_epoch_and_counts_only_if_no_blob_is_lost(rig, outcome, problem, pause):
    rig.database.blobs, rig.sweep.side_effect = 2, [outcome] * 2
    rig.reply.clock += int(SETTINGS.sweep_seconds * 1000) - 1
    job = rig.start()
    assert job._run_due_work().sweep is None
    rig.reply.clock += 1
    rig.cluster.report.reset_mock()
    result = job._run_due_work()
    assert (rig.ownership.begin_epoch.call_count, rig.cluster.mark.call_count) == (2, 2)
    assert [problem in each for each in result.problems] == [True] * bool(problem)
    rig.cluster.report.assert_called_once_with(
        EPOCH, has_finished_sweep=not pause, problem="".join(result.problems)
    )
    for rig.time, sweeps in ((pause - 1, 1), (pause, 2)) if pause else ():
        job._run_due_work()
        assert rig.sweep.call_count == sweeps
        assert problem in rig.cluster.report.call_args.kwargs["problem"]


def test_a_stale_listing_is_not_reported_as_a_loss(rig):
    rig.database.blobs, rig.verify.return_value.defects = 2, []
    assert not rig.start().run_once().problems
    assert rig.verify.called


def test_a_fenced_offloader_begins_no_epoch_for_a_sweep(rig):
    job = rig.start()
    job._run_due_work()
    rig.reply.state.last_sweep_at, rig.ownership.check.return_value = 0, (Epoch(2, b"other"), None)
    rig.cluster.query.side_effect = [rig.reply, Fenced("taken over")]
    with pytest.raises(Fenced):
        job._run_due_work()
    assert rig.ownership.begin_epoch.call_count == 1


def test_a_retried_batch_transfers_only_what_the_store_lacks(rig, monkeypatch):
    def upload(store, blob, file):
        if blob.size == 12 and rig.time < 3:
            raise Refused("too large")
        rig.stored.add(blob)

    def stat(name):
        return next((blob for blob in list(rig.stored) if str(blob.key) == name), None)

    rig.sizes, rig.upload.side_effect, rig.store.stat = {3: 10, 4: 11, 5: 12}, upload, stat
    monkeypatch.setattr(offloader, "find_defect", read_back := Mock(wraps=offloader.find_defect))

    def pause(_):
        rig.time += 1
        if rig.time == 2:
            rig.stored = {blob for blob in rig.stored if blob.size != 11}

    monkeypatch.setattr("raftstorage.ops.retries.time", Mock(sleep=pause))
    assert next(rig.start().follow()).blobs == len(rig.stored) == 3
    assert sorted(call.args[1].size for call in rig.upload.mock_calls) == [10, 11, 11, 12, 12, 12, 12]
    assert 10 not in [call.args[1].size for call in read_back.mock_calls]
