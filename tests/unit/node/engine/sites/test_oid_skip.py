"""A database that may have lost transactions does not issue their oids again."""

from __future__ import annotations

from dataclasses import replace

import pytest
from raftstorage.node.engine.databases import Databases
from raftstorage.node.raft.membership import Membership, force_single_member
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.proto import OID_SKIP_LEVEL
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.oids import NAMED_OID_LIMIT, RESERVED_RANGE_START, skip_oids

from tests.support.engines import MemoryEngine
from tests.support.memory_store import MemoryStore
from tests.unit.node.engine.catalog_commands import apply, create
from tests.unit.node.engine.site_commands import TAKEOVER, follow, set_site_role
from tests.unit.node.transactions.harness import CoordinatorNode

FAR = 1 << 32
at_both_levels = pytest.mark.parametrize("level", [OID_SKIP_LEVEL - 1, OID_SKIP_LEVEL])


def members(level):
    return replace(Membership.initial({1: "a:1"}), level=level, timeline_id="a" * 32)


def test_skips_differ_and_stay_within_the_limit():
    first, second = sorted(skip_oids(1, seed) for seed in (b"a", b"b"))
    assert first > FAR and second - first > FAR
    next_oid = 1
    for number in range(3000):
        next_oid, previous = skip_oids(next_oid, b"%d" % number), next_oid
        assert previous + (1 << 24) < next_oid < NAMED_OID_LIMIT
    assert skip_oids(RESERVED_RANGE_START + 5, b"") == RESERVED_RANGE_START + 5


@at_both_levels
def test_a_recovery_skips_oids_once_in_every_database(level):
    databases = Databases(MemoryStore())

    def change_membership(membership):
        databases.apply([Entry(1, databases.applied_index + 1, EntryKind.MEMBERSHIP, membership.encode())])
        return [each.state.next_oid for each in Databases(databases.shared.store).engines.values()]

    assert change_membership(members(level)) == [1]
    apply(databases, create("shop"))
    recovered = force_single_member(members(level), 1, level, "b" * 32)
    stored = change_membership(recovered)
    assert [each > FAR for each in stored] == [level == OID_SKIP_LEVEL] * 2
    assert change_membership(recovered) == stored


@at_both_levels
@pytest.mark.parametrize("is_forced", [False, True])
def test_only_a_forced_promotion_skips_oids(level, is_forced):
    engine = MemoryEngine()
    engine.apply(Entry(1, 1, EntryKind.MEMBERSHIP, members(level).encode()))
    follow(engine)
    set_site_role(
        engine,
        promote=pb.Promote(takeover_id=TAKEOVER, is_switchover=not is_forced, next_oid=0 if is_forced else 9),
    )
    assert (engine.state.next_oid > FAR) == (is_forced and level == OID_SKIP_LEVEL)


def test_a_requested_skip_discards_the_leaders_block():
    node = CoordinatorNode()
    node.oids(1)
    node.apply()
    node.coordinator.oids.allocate(1, lambda event: None, FAR)
    node.apply()
    assert int.from_bytes(node.oids(1)[0].oids.first) == FAR + 1
