"""A node whose certificate lacks its host name says so, and starts anyway."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from raftstorage.node.membership.join import identify_nodes, joining_service
from raftstorage.node.options import NodeOptions
from raftstorage.node.rpc.tls import SECURITY, Security
from raftstorage.ops.certificates.authority import Authority
from raftstorage.ops.cli import app
from typer.testing import CliRunner


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    made = Authority(tmp_path / "certs")
    made.create_authority(10)
    made.issue("node", roles=["peer"], hosts=["db-1", "*.peers.example", "10.0.0.1"])
    return made


def secure(authority: Authority, host: str, *, has_peers: bool = True) -> Security:
    members = {1: f"{host}:7441"} | ({2: "other:7441"} if has_peers else {})
    return Security.from_options(NodeOptions(1, authority.path / "data", members, tls=authority.path / "node"))


@pytest.mark.parametrize("has_peers", [True, False])
@pytest.mark.parametrize(
    ("host", "is_listed"),
    [
        *((host, True) for host in ("db-1", "DB-1", "a.peers.example", "10.0.0.1", "[::1]", "db-1.")),
        *((host, False) for host in ("db-2", "a.b.peers.example", "10.0.0.2", "db-2.")),
    ],
)
def test_a_missing_name_is_logged_and_is_a_problem_only_with_peers(
    authority: Authority, caplog: pytest.LogCaptureFixture, host: str, is_listed: bool, has_peers: bool
) -> None:
    problems = secure(authority, host, has_peers=has_peers).problems()
    expected = f"not valid for its host name {host.removesuffix('.')}"
    assert [expected in each for each in caplog.messages] == [True] * (not is_listed)
    assert [expected in each for each in problems] == [True] * (has_peers and not is_listed)


def test_a_renewal_that_drops_the_name_is_reported(authority: Authority) -> None:
    security = secure(authority, "db-1")
    for host, count in (("db-2", 1), ("db-1", 0), ("db-2.", 1), ("db-1.", 0)):
        authority.issue("node", hosts=[host])
        assert security.has_unusable_certificate() == bool(count) and len(security.problems()) == count


def test_a_node_without_a_cluster_gives_the_reason_to_its_peers_and_to_status(authority: Authority) -> None:
    async def work() -> tuple[dict[str, str], str]:
        SECURITY.set(secure(authority, "127.0.0.2"))
        async with joining_service("ab" * 16, "127.0.0.2:0") as (_, port):
            errors: dict[str, str] = {}
            assert not await identify_nodes([f"127.0.0.2:{port}"], errors)
        async with joining_service("ab" * 16, "127.0.0.1:0") as (_, port):
            command = ["status", f"127.0.0.1:{port}", "--timeout=1"]
            variables = {"RAFTSTORAGE_TLS": str(authority.path / "node")}
            return errors, (await asyncio.to_thread(CliRunner().invoke, app, command, env=variables)).stdout

    errors, report = asyncio.run(work())
    assert ["certificate is not valid" in each for each in errors.values()] == [True]
    assert "not valid for its host name 127.0.0.2" in report and "start the" not in report
