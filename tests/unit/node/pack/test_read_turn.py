"""Default packs that run at the same time read the other databases once between them."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import pytest
from raftstorage.node.engine.types import Z64
from raftstorage.node.pack.scheduler import PackScheduler, PackSlices
from raftstorage.node.raft.membership import Membership
from raftstorage.node.replica.database import DatabaseDriver
from raftstorage.proto import FOREIGN_REFERENCES_LEVEL
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import p64
from tests.unit.node.engine.blob_commands import commit
from tests.unit.node.engine.catalog_commands import LEVEL, create, drop
from tests.unit.node.pack.harness import record
from tests.unit.node.replica.driver_cluster import Cluster, run, until

TENANTS = ("a", "b", "c")
LARGE_RECORDS = 2000
#: Refers to oid 1 in the database "a".
REFERRING_RECORD = b"\x80\x03cmodule\nClass\n.\x80\x03](X\1\0\0\0nX\1\0\0\0aC\x08" + p64(1) + b"\x86eQ."


def make_transaction(records: list[bytes]) -> pb.Transaction:
    return pb.Transaction(
        records=[pb.NewRecord(oid=p64(oid), base_serial=Z64, data=data) for oid, data in enumerate(records)]
    )


@pytest.mark.parametrize("interruption", ["", "drop", "mark"])
def test_concurrent_packs_read_a_large_database_once(tmp_path: Path, monkeypatch, interruption: str) -> None:
    """If the first reader's collection is interrupted, the next collection must take over."""
    monkeypatch.setattr(DatabaseDriver, "level", FOREIGN_REFERENCES_LEVEL)

    async def work() -> None:
        async with Cluster(tmp_path, nodes=1) as cluster:
            leader = await cluster.leader()
            membership = replace(Membership.decode(LEVEL), level=FOREIGN_REFERENCES_LEVEL)
            leader.databases.shared.membership = membership.encode()
            await leader.wait_applied(leader.propose(create(*TENANTS)))
            large, *tenants = [DatabaseDriver(leader, number) for number in range(len(TENANTS) + 1)]
            large.propose_many(commit(10, make_transaction([record()] * (LARGE_RECORDS - 1) + [REFERRING_RECORD])))
            for tenant in tenants:
                await leader.wait_applied(tenant.propose_many(commit(10, make_transaction([record()] * 3))))

            loaded: list[bytes] = []
            load = large.engine.reader.load_pieces

            def load_and_interrupt(oid: bytes, tid: bytes) -> object:
                loaded.append(oid)
                if len(loaded) == 1 and interruption == "drop":
                    leader.propose(drop(TENANTS[0]))
                elif len(loaded) == 1 and interruption == "mark":
                    tenants[0].propose(pb.Command(keep_garbage=pb.KeepGarbage()).SerializeToString())
                return load(oid, tid)

            monkeypatch.setattr(large.engine.reader, "load_pieces", load_and_interrupt)
            slices = PackSlices()
            schedulers = [PackScheduler(each, lambda: 1.0, nullcontext, bool, slices=slices) for each in tenants]
            if interruption == "drop":
                leader.on_catalog.append(schedulers[0].close)
            request = pb.Pack(pack_id=b"P" * 16, tid=p64(10), collect=True, unless_marked=True)
            for scheduler in schedulers:
                scheduler.packer.became_ready()
                scheduler.handle_pack(request, lambda event: None)
                await until(lambda: bool(loaded), lambda: asyncio.sleep(0))
            await until(
                lambda: all(each.engine.pack.is_collected for each in tenants[1:]), lambda: asyncio.sleep(0.001)
            )
            for scheduler in schedulers:
                scheduler.close()
            assert [each.engine.pack.garbage_objects for each in tenants[1:]] == [1, 1]
            assert len(loaded) <= LARGE_RECORDS * (2 if interruption else 1)

    run(work())
