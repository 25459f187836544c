"""Which verifications check a node's files, and what follows if the check fails. The check is a mock."""

from contextvars import ContextVar
from unittest.mock import AsyncMock, Mock

import pytest
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.node.integrity.checks import CheckFailed, Damage
from raftstorage.node.rpc.auth import Caller
from raftstorage.node.upkeep.job_monitor import JobMonitor
from raftstorage.ops.admin.verify import verify
from raftstorage.ops.drills.preconditions import verify_nodes
from raftstorage.ops.output.errors import CommandError

from tests.support.commands import run_command
from tests.unit.node.integrity.site import SECONDS

pytestmark = pytest.mark.integration


@pytest.fixture
def mocks(request, monkeypatch):
    """Start the fixture `nodes` with two databases, and with mocks of the check and of the verify job's timer."""
    made = Mock(check=AsyncMock(return_value=Damage()))
    monkeypatch.setattr("raftstorage.node.node.run_check", made.check)
    monkeypatch.setattr(JobMonitor, "record_verification", made.record_run)
    Catalog([request.getfixturevalue("nodes").addresses]).create("shop")
    return made


@pytest.mark.parametrize(("role", "count"), [("operator", 1), ("operator/shop", 0)])
def test_a_tenant_neither_checks_the_files_nor_runs_the_verify_job(mocks, nodes, monkeypatch, role, count):
    caller = ContextVar("mock-caller", default=Caller("ada", frozenset({role})))  # noqa: B039
    monkeypatch.setattr("raftstorage.node.service.admin.service.CALLER", caller)
    assert verify([nodes.addresses], database="shop", tid=None, references=False, timeout=SECONDS).ok
    assert mocks.check.call_count == mocks.record_run.call_count == count


def test_unchecked_files_are_not_called_intact_and_fail_the_command(mocks, nodes):
    mocks.check.side_effect = CheckFailed("no memory")
    done = run_command("verify", "--cluster", nodes.addresses, timeout=SECONDS)
    assert done.returncode == 1 and "intact" not in done.stdout
    assert "only partly checked" in done.stdout and "no memory" in done.stdout
    assert not mocks.record_run.called


def test_a_finding_fails_the_command_until_a_check_disproves_it(mocks, nodes):
    def run_with(**check):
        mocks.check.configure_mock(**check)
        done = run_command("verify", "--cluster", nodes.addresses, timeout=SECONDS)
        return done.returncode, "a bad sector" in done.stdout, "no memory" in done.stdout

    assert run_with(return_value=Damage(tables="a bad sector")) == (1, True, False)
    assert run_with(side_effect=CheckFailed("no memory")) == (1, True, True)
    assert run_with(side_effect=None, return_value=Damage()) == (0, False, False)


def test_a_drill_deletes_a_disk_only_after_one_successful_check(mocks, nodes):
    target = Mock(nodes=lambda: nodes.members)
    verify_nodes(target)
    assert mocks.check.call_count == 1
    mocks.check.side_effect = CheckFailed("no memory")
    with pytest.raises(CommandError, match=r"not deleted.*node 1: .*no memory"):
        verify_nodes(target)
