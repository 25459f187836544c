"""Which markers a recurring backup registers and removes for its refusals. Mocks replace the cluster."""

from contextlib import nullcontext

import pytest
from raftstorage.client.backup.stores import BackupError, Unavailable
from raftstorage.client.cluster.calls.admin import Subscription, SubscriptionRefused
from raftstorage.client.errors import ClusterError
from raftstorage.ops.backups import refusals
from raftstorage.ops.backups.job import FilesLost
from raftstorage.ops.backups.refusals import RefusalReporter
from raftstorage.ops.backups.set_job import PassResult
from raftstorage.ops.backups.source_site import Diverged, NeedsAdoption, SourceFenced
from raftstorage.ops.backups.writer import Progress
from raftstorage.proto import CONFIRMED_TIME_LEVEL
from raftstorage.proto.tids import Z64

from tests.unit.ops.backups.mocks import mock_names


@pytest.fixture
def mocks(monkeypatch):
    names = "open_cluster list_subscriptions subscribe unsubscribe report_refusal is_supervised _has_terminal"
    mocks = mock_names(monkeypatch, refusals, names)
    mocks.open_cluster.return_value = nullcontext(mocks.cluster)
    mocks.cluster.limits.configure_mock(level=CONFIRMED_TIME_LEVEL, restore_refusal="")
    mocks.is_supervised.return_value = mocks._has_terminal.return_value = False
    return mocks


def make_subscription(name, **fields):
    return Subscription(name, Z64, 0, 0, 0, "", **fields)


def refuse(reporter):
    with pytest.raises(BackupError), reporter.watch():
        raise BackupError


@pytest.mark.parametrize(
    ("error", "is_saved", "is_reported"),
    [
        (BackupError(), False, True),
        (BackupError(), True, False),
        *((each, False, False) for each in (Diverged(), NeedsAdoption(), Unavailable(), SourceFenced())),
        (FilesLost("lost", Progress(), None), False, False),
        (ClusterError(), False, False),
    ],
)
def test_only_a_refusal_that_nothing_else_shows_gets_a_marker(mocks, tmp_path, error, is_saved, is_reported):
    result = PassResult({"shop": Progress()} if is_saved else {}, {"shop": error, "blog": OSError()}, None, [])
    RefusalReporter(str(tmp_path), "host", 1, 60).record_pass(result)
    assert mocks.open_cluster.called == mocks.subscribe.called == mocks.report_refusal.called == is_reported


@pytest.mark.parametrize(
    ("limits", "known", "is_reported"),
    [
        ({}, {}, True),
        ({}, {"missing": True}, False),
        ({}, {"refusal": 1}, False),
        ({"restore_refusal": "reason"}, {}, False),
    ],
)
def test_a_marker_adds_nothing_to_an_existing_report(mocks, limits, known, is_reported):
    mocks.cluster.limits.configure_mock(**limits)
    location = "an invalid location or key"
    others = [make_subscription(f"{location} 1", **known), make_subscription("elsewhere 2", missing=True)]
    mocks.list_subscriptions.return_value = [*others, make_subscription(f"{location} 3")]
    refuse(RefusalReporter("", "host", 1, 60))
    assert [call.args[1:] for call in mocks.subscribe.mock_calls] == [
        (f"{location} rejected", Z64, 60)
    ] * is_reported


@pytest.mark.parametrize(("error", "attempts"), [(None, 1), (SubscriptionRefused(), 1), (ClusterError(), 2)])
def test_a_report_is_repeated_only_after_an_outage(mocks, tmp_path, error, attempts):
    mocks.subscribe.side_effect, reporter = error, RefusalReporter(str(tmp_path), "host", 1, 60)
    refuse(reporter)
    refuse(reporter)
    assert mocks.subscribe.call_count == attempts


def test_a_success_removes_only_its_own_marker_and_the_one_without_a_location(mocks):
    removed = ["/own rejected", "an invalid location or key rejected"]
    names = [*removed, "/own 12345678", "/other rejected", "/own/nested rejected", "/own rejected rejected"]
    mocks.list_subscriptions.return_value = [make_subscription(name, interval=60) for name in names]
    RefusalReporter("/own", "host", 1, 60).record_pass(PassResult({}, {}, mocks.cut, []))
    assert sorted(call.args[1] for call in mocks.unsubscribe.mock_calls) == removed
