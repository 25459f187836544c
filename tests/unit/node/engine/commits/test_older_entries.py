"""An older leader logs fields that it does not know. All replicas must ignore them, as that leader does."""

from __future__ import annotations

import pytest
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.util.splice import field_header

from tests.support.engine_commands import p64
from tests.support.engines import MemoryEngine


def field(number, content):
    return field_header(number, len(content)) + content


def commit(extra):
    body = pb.Transaction(records=[{"oid": p64(1), "data": b"x"}]).SerializeToString() + extra
    return pb.Command(commit={"transaction_id": bytes(16), "tid": p64(5), "transaction": body}).SerializeToString()


def site_command(request):
    return field(pb.Command.SITE_FIELD_NUMBER, field(pb.SiteCommand.REQUEST_FIELD_NUMBER, request))


def fence(extra):
    return site_command(
        pb.SiteRequest(fence={"takeover_id": bytes(16), "site": "there:1"}).SerializeToString() + extra
    )


def follow(extra):
    request = pb.Follow(replication_id=bytes(16), site="there:1").SerializeToString() + extra
    return site_command(field(pb.SiteRequest.FOLLOW_FIELD_NUMBER, request))


def apply(command):
    engine = MemoryEngine()
    return engine.apply(Entry(1, 1, EntryKind.COMMAND, command)).rejection, engine.last_tid, engine.site_role


@pytest.mark.parametrize("content", [b"", b"\xff"], ids=["empty", "malformed"])
@pytest.mark.parametrize(("build", "first_unknown"), [(commit, 10), (fence, 8), (follow, 7)])
def test_fields_after_level_12_have_no_effect(build, first_unknown, content):
    expected = apply(build(b""))
    assert not expected[0]
    for number in range(first_unknown, 20):
        assert apply(build(field(number, content))) == expected, number
