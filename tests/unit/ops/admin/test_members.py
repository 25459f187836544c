"""Tests of `raftstorage member` when there is no leader, or the leader is new."""

from __future__ import annotations

import socket
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from raftstorage.node.raft.membership import MembershipError
from raftstorage.node.replica.driver import Driver
from raftstorage.node.service.admin.service import AdminService
from raftstorage.ops.admin import members
from raftstorage.ops.cli import app
from raftstorage.ops.local import free_ports
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto import admin_pb2 as pb
from typer.testing import CliRunner

from tests.support.in_process import Nodes


@pytest.mark.parametrize(
    ("resolver_error", "status"),
    [(socket.EAI_NONAME, 3), (socket.EAI_AGAIN, 1), (None, 1)],
    ids=["no such name", "no name server", "name resolves"],
)
def test_exit_status_distinguishes_a_deleted_node_from_a_failure(
    monkeypatch: pytest.MonkeyPatch, resolver_error: int | None, status: int
) -> None:
    def getaddrinfo(host: str, port: object) -> list[object]:
        assert host == "pod-3"
        if resolver_error is not None:
            raise socket.gaierror(resolver_error, "resolver error")
        return []

    monkeypatch.setattr(members, "socket", SimpleNamespace(gaierror=socket.gaierror, getaddrinfo=getaddrinfo))
    (port,) = free_ports(1)
    args = ["member", "leave", "pod-3:7441", "--cluster", f"127.0.0.1:{port}", "--timeout", "0.1"]
    done = CliRunner().invoke(app, args)
    assert done.exit_code == status, done.output
    assert "no leader was found" in done.output


@pytest.mark.integration
def test_a_change_waits_until_a_new_leader_is_ready(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Any other refusal ends the command."""
    require_leader, readiness = AdminService._require_leader, [False, False, True]

    def require_new_leader(service: AdminService) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(Driver, "is_ready_leader", readiness.pop(0))
            require_leader(service)

    with closing(Nodes(tmp_path, count=1)) as nodes:
        monkeypatch.setattr(AdminService, "_require_leader", require_new_leader)
        with pytest.raises(CommandError, match="node 77 is not a member"):
            members.change_members([nodes.addresses], 60.0, remove=77)
    assert readiness == []


@pytest.mark.integration
def test_a_refusal_that_quotes_another_new_leader_is_final(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """The invitation is a mock."""
    reason = "127.0.0.1:2 refused to join: the leader is new and has not committed anything yet; try again"
    invite = mock.AsyncMock(side_effect=[MembershipError(reason), None])
    monkeypatch.setattr(AdminService, "_invite", invite)
    with pytest.raises(CommandError, match="refused to join"):
        members.change_members([nodes.addresses], 60.0, add="127.0.0.1:2")
    assert invite.call_count == 1


@pytest.mark.parametrize(("timeout", "expected"), [(1, 1), (30, 30), (300, members.MIN_CALL_SECONDS)])
def test_leave_has_time_to_confirm_a_late_removal(monkeypatch, timeout, expected):
    """The clock and the leader are mocks."""
    clock, timeouts = SimpleNamespace(now=0.0), []

    def call_leader(addresses, seconds, method, request, **_):
        timeouts.append(seconds)
        if method == "ChangeMembers":
            clock.now += seconds
        return pb.MembersReply(members=[] if clock.now else [{"node_id": 3, "address": "pod-3:7441"}])

    monkeypatch.setattr(members, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(members, "call_leader", call_leader)
    assert not members.remove_by_address(["pod-1:7441"], timeout, ["pod-3:7441"]).members
    assert timeouts == [timeout, timeout, expected]
