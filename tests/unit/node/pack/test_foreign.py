"""A default pack keeps the objects that the cluster's other databases refer to."""

from __future__ import annotations

import pickle
import random
from io import BytesIO

import pytest
from raftstorage.node.engine.types import Z64
from raftstorage.node.pack import foreign, gc
from raftstorage.node.pack.packer import Packer, SubscriberWaitPolicy
from raftstorage.proto import FOREIGN_REFERENCES_LEVEL
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import p64, run
from tests.unit.node.engine.catalog_commands import apply, create, drop, enable_databases, to
from tests.unit.node.pack.harness import PackerNode, leading


class Reference(list):
    """Pickles as a persistent reference with these items."""


def make_record(strong=(), weak=(), padding=0) -> bytes:
    """Return a record that refers to another database, in both of the forms that ZODB writes."""
    forms = [["m", ("other", p64(oid), dict)] if oid % 2 else ["n", ("other", p64(oid))] for oid in strong]
    forms += [["w", (p64(oid), "other")] for oid in weak]
    pickler = pickle.Pickler(file := BytesIO(), 3)
    pickler.persistent_id = lambda value: list(value) if isinstance(value, Reference) else None
    pickler.dump(dict)
    pickler.dump([bytes(padding), *map(Reference, forms)])
    return file.getvalue()


def start(level: int = FOREIGN_REFERENCES_LEVEL) -> PackerNode:
    node = leading()
    apply(enable_databases(node.databases, level), create("a", "b"))
    return node


def commit_in(node: PackerNode, number: int, data: bytes, is_copied: bool = False) -> None:
    """Commit a record. A copied transaction begins or continues a copy, and any other transaction ends it."""
    node.apply()
    tid = p64(int.from_bytes(node.databases.engines[number].last_tid) + 1)
    records = [pb.NewRecord(oid=tid, base_serial=Z64, data=data)]
    body = pb.Transaction(records=records, tid=tid if is_copied else b"").SerializeToString()
    (command,) = to(number, run(tid * 2, tid, [], body))
    node.append(command)
    node.apply()


def start_pack(node: PackerNode, pack_id: bytes = b"", **fields: bool) -> None:
    tid = node.engine.last_tid
    request = pb.Pack(pack_id=pack_id or tid[::-1] * 2, tid=tid, collect=True, **{"unless_marked": True} | fields)
    node.packer.pack(request, node.now, node.replies.append)
    node.apply()


def change_leader(node: PackerNode) -> None:
    node.packer.lost_leadership()
    node.apply()
    node.packer.became_ready()


@pytest.mark.parametrize("is_deferred", [False, True])
@pytest.mark.parametrize("fields", [{}, {"unless_marked": False}, {"is_unreferenced": True}], ids=str)
def test_only_an_explicit_request_collects_what_another_database_refers_to(is_deferred, fields):
    node = start()
    node.write({0: [], 1: [2], 2: [], 3: []})
    commit_in(node, 1, b".e an encrypted record eQ")
    commit_in(node, 1, make_record([1], weak=[3], padding=3 << 20))
    if is_deferred:
        node.subscribe("backup", Z64)
    start_pack(node, **fields)
    if is_deferred:
        node.subscribe("backup", node.engine.last_tid)
        node.packer.resume_deferred_pack()
    node.finish()
    assert node.objects() == ({0} if fields else {0, 1, 2})


@pytest.mark.parametrize("fields", [{"unless_marked": False}, {"is_unreferenced": True}], ids=str)
def test_an_explicit_request_collects_what_a_default_pack_to_the_same_tid_has_kept(fields):
    node = start()
    node.write({0: [], 1: [], 2: []})
    commit_in(node, 1, make_record([1]))
    versions = set()
    for number, (each, expected) in enumerate([({}, {0, 1}), (fields, {0})]):
        start_pack(node, pack_id=bytes([number]) * 16, **each)
        node.finish()
        assert node.objects() == expected
        versions.add(node.engine.pack.version)
    assert len(versions) == 2
    state = node.packer.state()
    assert state.removed_records == state.removed_objects == 2
    start_pack(node, **fields)
    assert not node.packer.has_work


@pytest.mark.parametrize("level", [FOREIGN_REFERENCES_LEVEL - 1, FOREIGN_REFERENCES_LEVEL])
def test_an_unfinished_copy_postpones_the_collection(level):
    node = start(level)
    node.write({0: [], 1: [], 2: []})
    commit_in(node, 1, make_record(), is_copied=True)
    start_pack(node, pack_id=bytes(16))
    node.finish()
    assert node.objects() == {0, 1, 2} and "import or restore" in node.packer.problem
    is_recorded = level == FOREIGN_REFERENCES_LEVEL
    node.engine.packs.reload()
    assert node.engine.pack.is_postponed == is_recorded, "an old log must replay to the same state"
    commit_in(node, 1, make_record([1]))
    if not is_recorded:
        node.write({0: []})
    start_pack(node)
    node.finish()
    assert node.objects() == {0, 1} and not node.packer.problem


def test_a_new_leader_reports_a_postponed_collection():
    node = start()
    node.write({0: [], 1: []})
    commit_in(node, 1, make_record(), is_copied=True)
    start_pack(node)
    node.finish()
    successor = Packer(node.engine, node, SubscriberWaitPolicy(node.engine, float), bool, node.databases, len)
    assert not successor.problem
    successor.became_ready()
    assert "import or restore" in successor.problem


def test_a_pack_of_the_referring_database_hides_no_reference():
    node = start()
    node.write({0: [], 1: [], 2: [], 3: []})
    for strong in ([1], [2], []):
        commit_in(node, 1, make_record(strong))
    other = node.databases.engines[1]
    command = pb.Command(pack=pb.PackCommand(pack_id=bytes(16), tid=other.last_tid))
    node.append(*to(1, [command.SerializeToString()]))
    node.apply()
    while other.packs.pack_step(100):
        pass
    assert other.pack.tid == other.last_tid
    start_pack(node)
    node.finish()
    assert node.objects() == {0, 1, 2}


def test_a_new_leader_reads_only_the_new_transactions(monkeypatch):
    node = start()
    node.write({0: [], 1: [], 2: []})
    commit_in(node, 1, make_record([1]))
    commit_in(node, 2, make_record([2]))
    start_pack(node)
    node.finish()
    change_leader(node)
    commit_in(node, 1, make_record([3]))
    apply(node.databases, drop("b"))
    reader, loaded = node.databases.engines[1].reader, []
    load = reader.load_pieces
    monkeypatch.setattr(reader, "load_pieces", lambda oid, tid: loaded.append(tid) or load(oid, tid))
    node.write({3: [], 4: []})
    start_pack(node)
    node.finish()
    assert node.objects() == {0, 1, 3} and loaded == [p64(2)]


def test_a_database_that_always_commits_cannot_prolong_a_pack_forever():
    node = start()
    node.write({0: [], 1: []})
    start_pack(node)
    for _ in range(20_000):
        commit_in(node, 1, make_record())
        node.packer.step()
        if node.collected:
            return
    pytest.fail("the pack has collected nothing")


@pytest.mark.parametrize("seed", range(40))
def test_packs_agree_with_a_model_of_all_references(seed, monkeypatch):
    monkeypatch.setattr(foreign, "MAX_OIDS_PER_COMMAND", 2)
    monkeypatch.setattr(foreign, "OIDS_PER_STEP", 2)
    monkeypatch.setattr(foreign, "SAVE_INTERVAL_RECORDS", 2)
    rng, node = random.Random(seed), start()
    apply(node.databases, create("c"))
    graph, referenced = {0: []}, set()

    def find_reachable() -> set[int]:
        found, queue = set(), [0, *referenced]
        while queue:
            if (oid := queue.pop()) in graph and oid not in found:
                found.add(oid)
                queue += graph[oid]
        return found

    def refer() -> None:
        present = sorted(graph.keys() - node.collected)
        strong = rng.sample(present, min(len(present), rng.randrange(4)))
        commit_in(node, rng.choice([1, 2]), make_record(strong, weak=[rng.choice(present)]))
        referenced.update(strong)

    for first in range(1, 91, 30):
        added = {
            oid: [rng.randrange(first, first + 30)] * (rng.random() < 0.4) for oid in range(first, first + 30)
        }
        graph |= added
        node.write({0: []} | added)
        for _ in range(rng.randrange(4)):
            refer()
        # The references that a copy into "c" has yet to write. The copy may end during the pack, or after it.
        uncopied = rng.sample(sorted(graph), 3) if rng.random() < 0.5 else []
        referenced.update(uncopied)
        if has_copy := bool(uncopied):
            commit_in(node, 3, make_record(), is_copied=True)
        start_pack(node)
        commits = rng.randrange(gc.MAX_CATCH_UP_ROUNDS // 2)
        while node.packer.has_work:
            node.leads = rng.random() < 0.9  # as during a leadership transfer that fails
            node.packer.step()
            node.leads = True
            if (choice := rng.random()) < 0.03:
                node.log.clear()  # a new leader lacks the latest proposals
                node.collected &= graph.keys() - node.objects()
                change_leader(node)
            elif choice < 0.2 and commits:
                commits -= 1
                refer()
            elif choice < 0.6:
                node.apply()
            elif choice < 0.7 and uncopied:
                commit_in(node, 3, make_record([uncopied.pop()]), is_copied=bool(uncopied))
        if node.packer.problem:
            assert has_copy and node.objects() == graph.keys()
            commit_in(node, 3, make_record(uncopied))
            start_pack(node, pack_id=rng.randbytes(16))
            node.finish()
        assert node.objects() == find_reachable()
        graph = {oid: graph[oid] for oid in node.objects()}
