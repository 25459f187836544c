"""Which reports and manifests show that another copy of the cluster writes a backup. The cluster is a mock."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from raftstorage.client.cluster.calls.admin import Subscription
from raftstorage.ops.backups import job, other_source
from raftstorage.ops.backups.other_source import BACKUP_ID_CHARACTERS, OtherSource, require_only_source
from raftstorage.proto.storage_pb2 import Delay

from tests.unit.ops.backups.mocks import NOW, mock_names
from tests.unit.ops.backups.segments import make_archive, tid


@pytest.mark.parametrize(
    ("report", "situation", "must_wait"),
    [
        pytest.param({}, {}, True, id="a missing report"),
        pytest.param({"refusal": Delay.OTHER_SOURCE}, {}, True, id="a repeated refusal"),
        pytest.param({"interval": 60}, {}, True, id="every minute"),
        pytest.param({"interval": 61}, {}, False, id="a scheduled backup"),
        pytest.param({"interval": 0}, {}, False, id="an unknown interval"),
        pytest.param({"name": "another backup"}, {}, False, id="another backup's report"),
        pytest.param({"reported_at": NOW - 1}, {}, False, id="a new leader with a slow clock"),
        pytest.param({}, {"later_report": {"reported_at": NOW}}, False, id="a report during the check"),
        pytest.param({}, {"timeline_id": "other"}, False, id="another site's manifest"),
        pytest.param({}, {"age": 240}, False, id="the other copy is gone"),
        pytest.param({}, {"age": -30}, False, id="a manifest from the future"),
    ],
)
def test_when_a_job_waits_for_another_copy(tmp_path, monkeypatch, report, situation, must_wait):
    archive = make_archive(tmp_path, 2, timeline_id="own", database_time=NOW, reported_at=NOW)
    name = f"location {archive.manifest.backup[:BACKUP_ID_CHARACTERS]}"
    first = Subscription(name, archive.manifest.last, NOW - 80, 0, 0, "", interval=5)._replace(**report)
    mocks = mock_names(monkeypatch, other_source, "list_subscriptions get_clock_and_site_role report_refusal")
    mocks.list_subscriptions.side_effect = [first], [first._replace(**situation.get("later_report", {}))]
    mocks.get_clock_and_site_role.return_value = NOW + situation.get("age", 0), None
    with pytest.raises(OtherSource) if must_wait else nullcontext():
        require_only_source(archive, Mock(timeline_id=situation.get("timeline_id", "own")))
    assert mocks.report_refusal.called == (must_wait and not first.refusal)


def test_an_idle_refresh_reports_no_new_position_before_the_files_are_checked(tmp_path, monkeypatch):
    """Such a report would let a pack remove what the repair of a lost file needs."""

    def mock_back_up(archive, cluster, on_segment, on_bytes, repeat_report, reported_at):
        repeat_report()
        raise KeyboardInterrupt

    mocks = mock_names(monkeypatch, job, "back_up subscribe")
    mocks.back_up.side_effect = mock_back_up
    backup = job.BackupJob(make_archive(tmp_path, 2), Mock(), "name", None)
    for reported, repeats in (tid(1), False), (tid(2), True):
        backup.report_progress(reported)
        mocks.subscribe.reset_mock()
        with pytest.raises(KeyboardInterrupt):
            backup.run()
        assert mocks.subscribe.called == repeats


def test_a_single_run_does_not_wait_for_another_copy(tmp_path, monkeypatch):
    mocks = mock_names(monkeypatch, job, "open_cluster require_no_refused_restore start_backup_job")
    mocks.start_backup_job.side_effect = OtherSource("mock"), Mock()
    mocks.open_cluster.return_value = nullcontext()
    with pytest.raises(OtherSource), job.open_backup_job(make_archive(tmp_path), "mock", 1):
        pass
