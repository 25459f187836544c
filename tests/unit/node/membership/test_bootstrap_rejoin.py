"""An initial member with an empty log may have to join as a new member."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from raftstorage.node.datadir.identity import DirectoryError, NodeDirectory
from raftstorage.node.membership import bootstrap, join
from raftstorage.node.options import NodeOptions
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.node.wal import Wal
from raftstorage.proto import admin_pb2 as pb


class MockAdminStub:
    """A mock of the Admin service of a cluster's only member. It responds at every address."""

    def __init__(self, cluster_id: str) -> None:
        self._cluster_id = cluster_id

    async def Members(self, request: pb.MembersRequest, timeout: float) -> pb.MembersReply:  # noqa: ASYNC109
        return pb.MembersReply(members=[pb.MemberStatus(node_id=7, address="b:1")], leader_id=7)

    async def Identify(self, request: pb.IdentifyRequest, **options: Any) -> pb.IdentifyReply:
        return pb.IdentifyReply(cluster_id=self._cluster_id, node_id=7)

    async def Status(self, request: pb.StatusRequest, timeout: float) -> pb.StatusReply:  # noqa: ASYNC109
        return pb.StatusReply(cluster_id=self._cluster_id, node_id=7)


@pytest.mark.parametrize(("same", "entries", "still"), [(True, 0, False), (True, 1, True), (False, 0, True)])
def test_an_initial_member_rejoins_only_if_its_log_is_empty(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, same: bool, entries: int, still: bool
) -> None:
    """Only its own cluster can say that it was removed, because an address may have been reassigned or
    mistyped.
    """
    options = NodeOptions(1, tmp_path, {1: "a:1", 2: "b:1"}, rejoin=True)

    @asynccontextmanager
    async def admin_at(address: str, **ignored: Any) -> AsyncIterator[MockAdminStub]:
        yield MockAdminStub(options.identity().cluster_id if same else "f" * 32)

    monkeypatch.setattr(join, "connect_admin", admin_at)
    directory = NodeDirectory.open(tmp_path)
    try:
        claimed = directory.claim(options.identity())
        wal = Wal.open(directory.log)
        wal.write_many([(None, [Entry(1, index, EntryKind.NOOP)]) for index in range(1, entries + 1)])
        wal.close()
        assert asyncio.run(bootstrap._is_still_member(directory, claimed, options)) is still
    finally:
        directory.close()


def test_a_node_bootstrapped_alone_does_not_lead_alongside_the_real_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = NodeOptions(1, tmp_path, {1: "a:1"}, rejoin=True, ask=("b:1",))

    @asynccontextmanager
    async def admin_at(address: str, **ignored: Any) -> AsyncIterator[MockAdminStub]:
        yield MockAdminStub(options.identity().cluster_id)

    monkeypatch.setattr(join, "connect_admin", admin_at)
    directory = NodeDirectory.open(tmp_path)
    try:
        claimed = directory.claim(options.identity())
        wal = Wal.open(directory.log)
        wal.write_many([(None, [Entry(1, 1, EntryKind.NOOP)])])
        wal.close()
        with pytest.raises(DirectoryError, match=r"led by b:1.*keep the old directory until"):
            asyncio.run(bootstrap._is_still_member(directory, claimed, options))
    finally:
        directory.close()
