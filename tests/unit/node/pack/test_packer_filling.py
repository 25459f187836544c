"""The record that a database is being filled: what sets and clears it, and what it does to packs."""

from __future__ import annotations

from dataclasses import replace

import pytest
from raftstorage.node.engine.schema import FILLING_FORMAT
from raftstorage.node.raft.membership import Membership
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.proto import FILLING_LEVEL
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import p64, run
from tests.unit.node.pack.harness import ONE, TWO, PackerNode, leading, record


def with_garbage(level: int = FILLING_LEVEL) -> PackerNode:
    """Return a node whose only transaction has the tid 101."""
    node = leading()
    members = replace(Membership.initial({1: "a:1"}), level=level).encode()
    node.engine.apply(Entry(1, 1, EntryKind.MEMBERSHIP, members))
    node.write({0: [], 1: []})
    return node


def commit(node: PackerNode, number: int, *, apply: bool = True, **fields: object) -> None:
    root = pb.NewRecord(oid=p64(0), base_serial=node.engine.last_tid, data=record())
    body = pb.Transaction(records=[root], **fields).SerializeToString()
    node.propose_many(run(p64(number) * 2, p64(number), [], body))
    if apply:
        node.apply()
        assert node.engine.last_tid == p64(number)


def copy(node: PackerNode, statuses: str) -> None:
    for number, status in enumerate(statuses, 201):
        commit(node, number, tid=p64(number), status=status.encode())


def set_filling(node: PackerNode, **fields: object) -> None:
    node.propose(pb.Command(set_filling=pb.SetFilling(**fields)).SerializeToString())
    node.apply()


def restore_in_place(node: PackerNode) -> None:
    plan = pb.InPlaceRestore(last_tid=node.engine.last_tid, pack_version=node.engine.pack.version)
    commit(node, 300, in_place=plan)


@pytest.mark.parametrize(
    ("statuses", "recorded", "older"),
    [("", 0, 0), (" ", 201, 0), ("p", 101, 101), (" pp", 201, 201), ("pp ", 203, 0), ("p p", 202, 202)],
)
@pytest.mark.parametrize("level", [FILLING_LEVEL - 1, FILLING_LEVEL])
def test_the_last_complete_state_survives_a_restart(statuses, recorded, older, level):
    node, expected = with_garbage(level), recorded if level == FILLING_LEVEL else older
    copy(node, statuses)
    node.engine.reload()
    assert node.engine.filled_tid == (p64(expected) if expected else b"")
    assert (node.engine.state.shared.format == FILLING_FORMAT) == (level == FILLING_LEVEL and bool(statuses))


@pytest.mark.parametrize("statuses", [" ", " p"])
@pytest.mark.parametrize(
    ("step", "ends"),
    [
        (lambda node: set_filling(node, last_tid=node.engine.last_tid), True),
        (lambda node: commit(node, 300), True),
        (restore_in_place, True),
        (lambda node: set_filling(node, last_tid=p64(101)), False),
        (lambda node: set_filling(node, last_tid=node.engine.last_tid, replication_id=ONE), False),
        (lambda node: (node.pack(collect=False), node.finish()), False),
    ],
    ids=["last step", "commit", "in-place restore", "earlier copy's last step", "stale replicator", "pack"],
)
def test_what_ends_the_state(statuses, step, ends):
    node = with_garbage()
    copy(node, statuses)
    step(node)
    node.engine.reload()
    assert node.engine.filled_tid == (b"" if ends else p64(201))


def test_an_in_place_restore_does_not_begin_the_state():
    restore_in_place(node := with_garbage())
    assert not node.engine.filled_tid


@pytest.mark.parametrize("level", [FILLING_LEVEL - 1, FILLING_LEVEL])
def test_the_digest_covers_the_state(level):
    marked, other = with_garbage(level), with_garbage(level)
    set_filling(marked, is_filling=True)
    set_filling(other, last_tid=p64(1))
    assert (marked.engine.digest() != other.engine.digest()) == (level == FILLING_LEVEL)


@pytest.mark.parametrize("when", ["applied before", "proposed before", "running", "deferred"])
def test_no_garbage_is_collected_whenever_the_copy_begins(when):
    node = with_garbage()
    if when == "deferred":
        node.subscribe("backup", bytes(8))
    if "before" in when:
        commit(node, 201, tid=p64(201), apply=when == "applied before")
    response = node.pack()
    node.apply()
    if "before" not in when:
        copy(node, " ")
    if when == "deferred":
        node.subscribe("backup", node.engine.last_tid)
        node.packer.resume_deferred_pack()
    node.finish()
    assert node.objects() == {0, 1}
    assert (response is not None and response.failure.reason == pb.INVALID) == (when == "applied before")
    assert bool(node.packer.problem) == (when in ("proposed before", "running"))
    set_filling(node, last_tid=p64(201))
    node.packer.resume_deferred_pack() if when == "deferred" else node.pack(TWO)
    node.finish()
    assert node.objects() == {0}


@pytest.mark.parametrize("is_applied", [False, True])
def test_a_pack_ends_at_the_last_complete_state(is_applied):
    node = with_garbage()
    commit(node, 201, tid=p64(201), status=b"p", apply=is_applied)
    node.pack(tid=p64(201), collect=False)
    node.finish()
    assert node.engine.packed_tid == node.engine.filled_tid == p64(101)
