"""Tests of garbage collection, including collection that runs concurrently with commits."""

from __future__ import annotations

import pickle
import random
import tracemalloc
from unittest import mock

import pytest
from raftstorage.node.pack import gc
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.records import references

from tests.simulation.mutants import packs as mutants
from tests.support.engine_commands import p64, run
from tests.support.engines import MemoryEngine, StoreEngine
from tests.support.memory_store import MemoryStore
from tests.unit.node.pack import harness
from tests.unit.node.pack.harness import TWO, PackerNode, leading, record


@pytest.fixture
def node() -> PackerNode:
    return leading()


# ---- what is collected ---------------------------------------------------------------------------------------


def test_unreachable_objects_are_collected(node: PackerNode) -> None:
    node.write({0: [1, 2], 1: [3], 2: [], 3: [1], 4: [5], 5: [4, 1], 6: []})
    assert node.pack() is None
    node.apply()
    assert (node.replies[0].pack.phase, node.replies[0].pack.tid) == ("marking", node.engine.last_tid)
    node.finish()
    assert node.objects() == {0, 1, 2, 3}
    state = node.packer.state()
    assert (state.phase, state.removed_objects, state.removed_records, state.problem) == ("done", 3, 3, "")
    assert state.removed_bytes == sum(len(record(*refs)) for refs in ([5], [4, 1], []))
    assert len(list(node.engine.state.store.scan("records", b""))) == 4


def test_pack_without_gc_collects_nothing(node: PackerNode) -> None:
    node.write({0: [1], 1: [], 9: []})
    node.write({1: []})
    node.pack(collect=False)
    node.apply()
    node.finish()
    assert node.objects() == {0, 1, 9}
    assert (node.packer.state().removed_records, node.packer.state().removed_objects) == (1, 0)


def test_objects_reachable_only_before_the_pack_are_garbage(node: PackerNode) -> None:
    node.write({0: [1], 1: [2], 2: []})
    node.write({0: []})
    node.pack()
    node.finish()
    assert node.objects() == {0}


def test_objects_newer_than_the_pack_are_kept_with_their_references(node: PackerNode) -> None:
    tid = node.write({0: [1], 1: [], 5: [6], 6: [7], 7: [], 8: []})
    node.write({5: [6]})  # This object is unreferenced, but it is newer than the pack.
    node.pack(tid=tid)
    node.finish()
    assert node.objects() == {0, 1, 5, 6, 7}


def test_a_deletion_since_the_pack_does_not_hide_the_rest_of_its_transaction(node: PackerNode) -> None:
    tid = node.write({0: [1], 1: [], 5: [6], 6: [], 7: []})
    transaction = pb.Transaction()
    transaction.records.add(oid=p64(1), base_serial=tid, no_data=True)
    transaction.records.add(oid=p64(2), base_serial=p64(0), data=record(5))
    node.propose_many(run(b"d" * 16, p64(200), [], transaction.SerializeToString()))
    node.apply()
    node.pack(tid=tid)
    node.finish()
    assert node.objects() == {0, 2, 5, 6}


def test_objects_reachable_at_the_pack_tid_are_kept(node: PackerNode) -> None:
    """Historical reads at the pack tid, and undo of later transactions, need these objects."""
    tid = node.write({0: [1], 1: [2], 2: []})
    node.write({0: []})
    node.pack(tid=tid)
    node.finish()
    assert node.objects() == {0, 1, 2}


def test_references_of_a_deleted_object_are_not_followed(node: PackerNode) -> None:
    node.write({0: [1], 1: [2], 2: []})
    node.delete(1)
    node.pack()
    node.finish()
    assert node.objects() == {0}
    assert node.packer.state().removed_objects == 1


@pytest.mark.parametrize("pieces", [0, 1], ids=["one entry", "in fragments"])
@pytest.mark.parametrize("applied", [True, False], ids=["applied", "in flight"])
def test_objects_referenced_by_concurrent_commits_are_kept(node: PackerNode, pieces: int, applied: bool) -> None:
    node.write({0: [1], 1: [], 5: [6], 6: [], 7: [], 8: [9], 9: []})
    node.pack()
    node.apply()
    while node.packer.state().done < 2:
        assert node.packer.step()
    assert not node.log
    node.write({1: [5]}, pieces, apply=applied)
    while node.packer.step():
        pass
    node.finish()
    assert node.objects() == {0, 1, 5, 6}


def test_commits_in_flight_at_the_start_are_marked(node: PackerNode) -> None:
    node.write({0: [1], 1: [], 5: [6], 6: [], 7: []})
    node.pack()
    node.write({1: [5]}, apply=False)
    node.apply(1)  # Apply the pack entry.
    while node.packer.step():
        pass
    assert node.log
    node.finish()
    assert node.objects() == {0, 1, 5, 6}


@pytest.mark.parametrize("visited", [0, 2], ids=["before marking", "while marking"])
def test_commits_beyond_the_buffer_limit_are_read_from_the_engine(node: PackerNode, visited: int) -> None:
    node.write({0: [1], 1: [], 5: [6], 6: [], 7: []})
    node.pack()
    node.apply()
    while node.packer.state().done < visited:
        assert node.packer.step()
    with mock.patch.object(gc, "MAX_PENDING_BYTES", 1):
        node.write({1: [5]}, apply=False)
    assert not node.packer._collector._pending  # type: ignore[union-attr]
    node.finish()
    assert node.objects() == {0, 1, 5, 6}


def test_removal_completes_after_a_restart_at_any_write(node: PackerNode) -> None:
    """A follower tries to remove records after every entry, so also before the garbage is known."""
    store, entries = MemoryStore(), []
    follower, apply = StoreEngine(store), node.engine.apply
    with mock.patch.object(node.engine, "apply", lambda entry: entries.append(entry) or apply(entry)):
        node.write({0: [1], 1: [], 5: [6], 6: []})
        tid = node.write({0: [1], 1: []})
        node.pack()
        node.finish()
    dumps, write = [], store.write
    with mock.patch.object(store, "write", lambda changes: (write(changes), dumps.append(store.dump()))):
        for entry in entries:
            follower.apply(entry)
            while follower.packs.pack_step(2):
                pass
    assert len(dumps) > len(entries) + 1, "the removal must take several writes"
    for dump in dumps:
        (store := MemoryStore()).load(dump)
        follower = StoreEngine(store)
        for entry in entries[follower.applied_index :]:
            follower.apply(entry)
        while follower.packs.pack_step(2):
            pass
        assert [key for key, _ in store.scan("records", b"")] == [p64(0) + tid, p64(1) + tid]


def test_garbage_is_proposed_in_ascending_batches(node: PackerNode) -> None:
    node.write({0: []})
    for base in range(0, 2000, 500):
        node.write({oid: [] for oid in range(base + 1, base + 501)})
    node.pack()
    node.apply()
    entries = []
    while node.packer.has_work:
        node.packer.step()
        entries += node.log
        node.apply()
    commands = [pb.Command.FromString(entry.data).collect for entry in entries]
    assert [command.last for command in commands] == [False] * (len(commands) - 1) + [True]
    assert all(len(command.oids) <= 8000 for command in commands)
    assert all(len(command.oids) >= 8 * gc.COLLECT_BATCH_SIZE for command in commands[:-1])
    assert b"".join(command.oids for command in commands) == b"".join(p64(oid) for oid in range(1, 2001))
    assert node.objects() == {0}


def test_scattered_garbage_is_proposed_in_small_batches(node: PackerNode, monkeypatch) -> None:
    monkeypatch.setattr(gc, "OBJECTS_PER_STEP", 2)
    monkeypatch.setattr(gc, "MAX_SCANS_PER_BATCH", 3)
    node.write({0: range(2, 14, 2)} | {oid: [] for oid in range(1, 14)})
    node.pack()
    node.apply()
    counts = []
    while node.packer.has_work:
        node.packer.step()
        counts += [len(pb.Command.FromString(entry.data).collect.oids) // 8 for entry in node.log]
        node.apply()
    assert counts == [3, 3, 1]


def test_a_large_record_is_read_in_steps(node: PackerNode) -> None:
    node.write({0: range(1, 30_001), 30_000: []})
    node.pack()
    node.apply()
    steps = 0
    while node.packer.step():
        steps += 1
    assert steps > 10


@pytest.mark.parametrize("data", [b"no pickle", b"N.U\x03abcQ."])
def test_unreadable_record_ends_gc_but_not_the_pack(node: PackerNode, data: bytes) -> None:
    node.write({0: [1], 1: [], 5: []})
    node.write({1: []})
    with mock.patch.object(harness, "record", lambda *oids: data):
        node.write({1: []})
    node.pack()
    node.finish()
    assert node.objects() == {0, 1, 5}
    state = node.packer.state()
    assert (state.phase, state.removed_records, state.removed_objects) == ("done", 2, 0)
    assert "cannot read the references" in state.problem and p64(1).hex() in state.problem
    node.write({1: []})
    node.pack(TWO)
    node.finish()
    assert (node.objects(), node.packer.state().problem) == ({0, 1}, "")


def test_database_without_a_root_has_no_garbage(node: PackerNode) -> None:
    node.write({1: [2], 2: []})
    node.pack()
    node.finish()
    assert node.objects() == {1, 2}
    assert "root object did not exist" in node.packer.state().problem


def test_new_leader_restarts_gc_without_saved_marks(node: PackerNode) -> None:
    node.write({0: [1], 1: [], 5: [], 6: []})
    node.pack()
    node.apply()
    assert node.packer.step()
    node.term += 1
    node.packer.lost_leadership()
    assert not node.packer.has_work and node.packer.state().phase == "marking"
    node.write({1: [5]})
    node.packer.became_ready()
    node.finish()
    assert node.objects() == {0, 1, 5}


def test_a_deposed_leader_proposes_nothing_more(node: PackerNode) -> None:
    node.write({0: [], 5: []})
    node.pack()
    node.apply()
    node.leads = False
    while node.packer.step():
        pass
    assert not node.log and node.objects() == {0, 5}


@pytest.mark.parametrize("root", [0, 1])
def test_gc_resumes_when_the_log_accepts_proposals_again(node: PackerNode, root: int) -> None:
    """A leadership transfer fails, so no new leader restarts the collection. Without a root, nothing is
    garbage.
    """
    node.write({root: [], 5: []})
    node.pack()
    node.apply()
    node.leads = False
    for _ in range(3):
        while node.packer.step():
            pass
        assert node.packer.is_proposal_rejected and not node.log
    node.leads = True
    node.finish()
    assert not node.packer.is_proposal_rejected and node.packer.state().phase == "done"
    assert node.objects() == ({0} if root == 0 else {1, 5})


@pytest.mark.parametrize(
    ("mutant", "test"),
    [
        (
            mutants.collects_what_is_reached_from_newer_objects_alone,
            test_objects_newer_than_the_pack_are_kept_with_their_references,
        ),
        (mutants.collects_what_later_commits_refer_to, test_commits_in_flight_at_the_start_are_marked),
        (mutants.counts_a_removal_before_it_is_written, test_removal_completes_after_a_restart_at_any_write),
        (mutants.removes_before_the_garbage_is_known, test_removal_completes_after_a_restart_at_any_write),
    ],
)
def test_mutants_that_the_simulator_misses_are_caught(node: PackerNode, mutant, test) -> None:
    with mutant(), pytest.raises(AssertionError):
        test(node)


# ---- randomized tests ----------------------------------------------------------------------------------------


def reachable(engine: MemoryEngine, tid: bytes, start: int = 0) -> set[int]:
    """Return the oids that are reachable as of `tid`."""
    found, todo = set(), [p64(start)]
    while todo:
        oid = todo.pop()
        if oid in found:
            continue
        try:
            revision = engine.reader.load_before(oid, p64(int.from_bytes(tid, "big") + 1))
        except KeyError:
            continue
        if revision is not None and revision.data is not None:
            found.add(oid)
            todo += references(revision.data)
    return {int.from_bytes(oid, "big") for oid in found}


@pytest.mark.parametrize("seed", range(12))
def test_reachable_objects_are_never_collected(seed: int) -> None:
    """Run packs with leader changes and concurrent commits, some fragmented and some in flight for a long time."""
    with mock.patch.object(gc, "OBJECTS_PER_STEP", 2), mock.patch.object(gc, "COLLECT_BATCH_SIZE", 3):
        collect_at_random(seed)


def collect_at_random(seed: int) -> None:
    rng = random.Random(seed)
    node = leading()
    node.packer.save_interval = (1, 7, 1000)[seed % 3]
    node.write({0: range(6), **{oid: [] for oid in range(1, 40)}})
    tids = [node.engine.last_tid]
    last = node.engine.last_tid
    for number in range(300):
        node.packer.step()
        if rng.random() < 0.5:
            node.apply(rng.randrange(4))
        if rng.random() < 0.3:
            # Clients may still hold objects that they loaded earlier and that are now unreferenced.
            now = reachable(node.engine, last)
            before = [
                oid for oid in node.objects() - now if not reachable(node.engine, last, oid) & node.collected
            ]
            known = sorted(now.union(before))
            written = rng.sample(known, min(len(known), rng.randrange(1, 4)))
            refs = {oid: rng.choices(known, k=rng.randrange(4)) for oid in written}
            node.write(refs, rng.randrange(2), apply=False)
        if rng.random() < 0.05:
            node.apply()
            tids.append(node.engine.last_tid)
            node.pack(b"%016d" % number, rng.choice(tids))
        if rng.random() < 0.02:
            node.packer.lost_leadership()
            node.apply()
            node.term += 1
            node.packer.became_ready()
        last, packed = node.engine.last_tid, node.engine.packed_tid
        for tid in {last, *(tid for tid in tids if tid >= packed)} if number % 10 == 9 else ():
            for oid in reachable(node.engine, tid):
                revision = node.engine.reader.load_before(p64(oid), p64(int.from_bytes(tid, "big") + 1))
                assert revision is not None and revision.data is not None
                for each in references(revision.data):
                    found = node.engine.reader.load_before(each, p64(int.from_bytes(tid, "big") + 1))
                    assert found is not None and found.data is not None
    node.apply()
    node.finish()
    node.write({0: [1]})
    node.pack(b"in the end......")
    node.finish()
    assert node.objects() == reachable(node.engine, node.engine.last_tid)


@pytest.mark.parametrize("is_after_pack", [False, True])
@pytest.mark.parametrize("records", [1, 20], ids=["one large record", "small records"])
def test_references_to_missing_objects_take_no_memory(node: PackerNode, records: int, is_after_pack: bool) -> None:
    missing = [number << 10 | 1023 for number in range(1, 10_000)]
    malformed = {2 + each: missing[each::records] for each in range(records)}
    early, late = node.write({0: malformed, 1: []}), node.write(malformed)
    node.pack(tid=early if is_after_pack else late)
    gc.fast_references(record())  # compiles the patterns
    tracemalloc.start()
    try:
        node.finish()
        assert tracemalloc.get_traced_memory()[1] < 10 * len(record(*missing))
    finally:
        tracemalloc.stop()
    assert node.objects() == {0, *malformed}


@pytest.mark.parametrize("seed", range(10))
def test_sparse_oids_with_dangling_references_are_collected_exactly(node: PackerNode, seed: int) -> None:
    rng = random.Random(seed)
    pages = [rng.getrandbits(50) << 10 for _ in range(150)]
    oids = [rng.choice(pages) + rng.randrange(1024) for _ in range(300)]  # the last third never exists
    old = {oid: rng.sample(oids, rng.randrange(4)) for oid in oids[:190]} | {0: rng.sample(oids, 10)}
    new = {oid: rng.sample(oids, 2) for oid in oids[190:200]}
    node.pack(tid=node.write(old))
    node.write(new)
    node.finish()
    graph, reachable = old | new, {0, *new}
    while more := {each for oid in reachable for each in graph[oid] if each in graph} - reachable:
        reachable |= more
    assert node.objects() == reachable != set(graph)


@pytest.mark.parametrize(
    "state",
    [b"N" * 20_000, b"N" + b"\x94" * 20_000, b"B\0\x50\0\0" + bytes(0x5000) + b"r\0\x50\0\0"],
    ids=["stack", "memo", "gap in the memo"],
)
def test_a_record_with_too_many_values_stops_only_the_collection(node: PackerNode, state: bytes) -> None:
    with mock.patch.object(harness, "record", lambda: b"cmodule\nClass\n." + state + b"."):
        node.write({0: [], 1: []})
    node.pack()
    with mock.patch("raftstorage.proto.records.MAX_HELD_VALUES", 10_000):
        node.finish()
    assert "cannot read the references of object 0000" in node.packer.problem and node.objects() == {0, 1}


@pytest.mark.parametrize(
    "state",
    [[[] for _ in range(20_000)], tuple(map(str, range(20_000))), tuple(range(1 << 20, (1 << 20) + 20_000))],
    ids=["empty lists", "set of strings", "set of integers"],
)
def test_the_limit_on_values_grows_with_a_real_record(node: PackerNode, state: object) -> None:
    with mock.patch.object(harness, "record", lambda: b"cmodule\nClass\n." + pickle.dumps(state, 3)):
        node.write({0: [], 1: []})
    node.pack()
    with mock.patch("raftstorage.proto.records.MAX_HELD_VALUES", 10_000):
        node.finish()
    assert not node.packer.problem and node.objects() == {0}
