"""Helpers for the log commands of cross-site replication."""

from __future__ import annotations

from typing import Any

from raftstorage.node.engine.types import ApplyResult
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import change, feed, in_fragments, p64
from tests.support.engines import StoreEngine

FOLLOWING = b"f" * 16


def set_site_role(engine: StoreEngine, **fields: Any) -> ApplyResult:
    command = pb.SiteCommand(request=pb.SiteRequest(**fields), stamp=7)
    return feed(engine, pb.Command(site=command).SerializeToString())[0]


def follow(engine: StoreEngine, replication_id: bytes = FOLLOWING, site: str = "there:1") -> ApplyResult:
    return set_site_role(engine, follow=pb.Follow(replication_id=replication_id, site=site, timeline_id="h"))


def replicated_commit(
    tid: int, *oids: int, replication_id: bytes = FOLLOWING, has_original_id: bool = False
) -> bytes:
    transaction = change(*oids)
    transaction.tid = p64(tid)
    transaction.replication_id, transaction.has_original_id = replication_id, has_original_id
    (command,) = in_fragments(p64(tid) * 2, tid, transaction)
    return command


def pack(
    engine: StoreEngine, number: int, tid: int, *oids: int, collect: bool = True, last: bool = False
) -> ApplyResult:
    event = pb.PackEvent(number=number, tid=p64(tid), oids=map(p64, oids), collect=collect, last=last)
    return set_site_role(engine, pack=event)


TAKEOVER = b"t" * 16


def send_fence(
    engine: StoreEngine, takeover: bytes = TAKEOVER, site: str = "new:1", common: bytes = b""
) -> ApplyResult:
    return set_site_role(engine, fence=pb.Fence(takeover_id=takeover, site=site, common_tid=common))


def write(engine: StoreEngine, tid: int) -> ApplyResult:
    return feed(engine, *in_fragments(p64(tid) * 2, tid, change(tid)))[0]
