"""How a database records its epoch history, as a primary and as a secondary site."""

from __future__ import annotations

from dataclasses import replace

import pytest
from raftstorage.node.engine.schema import EPOCHS_KEY
from raftstorage.node.raft.membership import Membership
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.proto import EPOCHS_LEVEL
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.epochs import UNRECORDED, Ancestry, Epoch, Position, Presence, compare

from tests.support.engine_commands import feed, p64
from tests.support.engines import MemoryEngine
from tests.unit.node.engine.site_commands import TAKEOVER, follow, replicated_commit, set_site_role, write

SOURCE = Position(p64(20), 0, (Epoch(b"a", p64(0), 0), Epoch(b"b", p64(10), 0)))


def start(level=EPOCHS_LEVEL):
    engine = MemoryEngine()
    set_level(engine, level)
    return engine


def set_level(engine, level):
    membership = replace(Membership.initial({1: "a:1"}), level=level)
    engine.apply(Entry(1, engine.applied_index + 1, EntryKind.MEMBERSHIP, membership.encode()))
    elect(engine, b"1")


def elect(engine, name):
    feed(engine, pb.Command(leader_id=name * 16).SerializeToString())


def report(engine, position):
    return set_site_role(engine, source=pb.SourcePosition(position=position.to_message())).rejection


def test_an_epoch_begins_with_the_first_commit_or_pack_of_a_leader():
    engine = start()
    write(engine, 5)
    write(engine, 6)
    elect(engine, b"2")
    elect(engine, b"3")
    feed(engine, pb.Command(pack=pb.PackCommand(pack_id=bytes(16), tid=p64(6))).SerializeToString())
    engine.epochs.reload()
    write(engine, 7)
    last, pack_steps, epochs = engine.epochs.position
    assert (last, pack_steps, [each[1:3] for each in epochs]) == (p64(7), 1, [(p64(0), 0), (p64(6), 0)])


@pytest.mark.parametrize(("last", "inherited"), [(8, [b"a"]), (25, [b"a", b"b", UNRECORDED])])
def test_a_promoted_site_keeps_the_epochs_that_it_has_reached(last, inherited):
    engine = start()
    follow(engine)
    assert not report(engine, SOURCE._replace(last_tid=p64(15)))
    assert not report(engine, SOURCE._replace(epochs=SOURCE.epochs[1:]))
    feed(engine, replicated_commit(last, 1))
    set_site_role(engine, promote=pb.Promote(takeover_id=TAKEOVER))
    write(engine, 30)
    *earlier, own = engine.epochs.position.epochs
    assert ([each.id for each in earlier], own.tid) == (inherited, p64(last))


def test_a_stale_diverged_or_malformed_report_changes_nothing():
    engine = start()
    follow(engine)
    report(engine, SOURCE)
    feed(engine, replicated_commit(20, 1))
    assert not report(engine, SOURCE.at(p64(5)))
    assert "does not have" in report(engine, SOURCE.at(p64(19)).begin_epoch(b"c")._replace(last_tid=p64(30)))
    for fields in ({"epochs": ()}, {"last_tid": b"1"}, {"pack_steps": 2**64 - 1}, {"epochs": SOURCE.epochs * 99}):
        assert "malformed" in report(engine, SOURCE._replace(**fields))
    assert engine.epochs.position == SOURCE


def test_nothing_is_stored_while_a_member_is_older():
    engine = start(EPOCHS_LEVEL - 1)
    follow(engine)
    assert report(engine, SOURCE)
    set_site_role(engine, promote=pb.Promote(takeover_id=TAKEOVER))
    assert write(engine, 5).tid
    assert engine.state.store.get("meta", EPOCHS_KEY) is None


@pytest.mark.parametrize(
    ("presence", "expected"), [(Presence.FOUND, Ancestry.ANCESTOR), (Presence.PACKED, Ancestry.ASSUMED)]
)
def test_copies_of_the_old_primary_continue_from_a_site_that_was_promoted_before_its_upgrade(presence, expected):
    engine = start(EPOCHS_LEVEL - 1)
    follow(engine)
    feed(engine, replicated_commit(20, 1))
    set_site_role(engine, promote=pb.Promote(takeover_id=TAKEOVER))
    set_level(engine, EPOCHS_LEVEL)
    write(engine, 30)
    packed_copy = SOURCE._replace(pack_steps=1)
    assert compare(packed_copy, engine.epochs.position, lambda _: presence, is_same_timeline=True) is expected
