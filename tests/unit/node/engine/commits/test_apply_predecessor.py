"""A copied transaction commits only after its predecessor: every kind of commit, in every state."""

from __future__ import annotations

import pytest
from raftstorage.node.engine.databases import Databases
from raftstorage.proto import PREDECESSOR_LEVEL
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import change, in_fragments, p64
from tests.support.memory_store import MemoryStore
from tests.unit.node.engine.blob_commands import upload, with_blob
from tests.unit.node.engine.catalog_commands import apply, create, enable_databases, to

KINDS = ("small", "blob", "fragmented")  # a small transaction takes the fast path


def copied(tid: int, predecessor: int = 0, kind: str = "small") -> list[bytes]:
    """Return the commands of a copied transaction that creates the object with the oid `tid`."""
    transaction_id = tid.to_bytes(16)
    made = with_blob(tid, b"blob", upload_id=transaction_id) if kind in ("blob", "expired") else change(tid)
    made.tid, made.records[0].base_serial = p64(tid), b""
    made.predecessor = p64(predecessor) if predecessor else b""
    fragments = [change(tid + 1)] if kind == "fragmented" else []
    uploads = upload(b"blob", transaction_id) if kind == "blob" else []
    return [*uploads, *in_fragments(transaction_id, tid, *fragments, made)]


def packed(tid: int) -> list[bytes]:
    commands = {"set_filling": {"last_tid": p64(tid)}}, {"pack": {"pack_id": bytes(16), "tid": p64(tid)}}
    return [pb.Command(**each).SerializeToString() for each in commands]


def start_copy(level: int = PREDECESSOR_LEVEL, number: int = 0) -> Databases:
    databases = enable_databases(Databases(MemoryStore()), level)
    commands = [pb.Command(set_filling={"is_filling": True}).SerializeToString(), *copied(10)]
    apply(databases, create("named"), *(to(number, commands) if number else commands))
    return databases


FOREIGN = in_fragments(b"another client's", 25, change(25))
#: What happened to transaction 20, and whether transaction 30 may then follow it.
STATES = {
    "committed": (copied(20, 10), True),
    "committed in fragments": (copied(20, 10, "fragmented"), True),
    "committed before another client's commit": (copied(20, 10) + FOREIGN, True),
    "packed": (copied(20, 10) + packed(20), True),
    "packed with another client's commit": (copied(20, 10) + FOREIGN + packed(25), False),
    "packed before another client's commit": (copied(20, 10) + packed(20) + FOREIGN, False),
    "never proposed": ([], False),
    "its upload has expired": (copied(20, 10, "expired"), False),
    "its fragments break off": (copied(20, 10, "fragmented")[:1], False),
    "its own predecessor is missing": (copied(20, 15), False),
    "overtaken by another client's commit": (FOREIGN + copied(20, 10), False),
}


@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("number", [0, 1], ids=["default", "named"])
@pytest.mark.parametrize("level", [PREDECESSOR_LEVEL - 1, PREDECESSOR_LEVEL])
def test_a_transaction_commits_only_after_its_predecessor(level, number, kind, state):
    earlier, may_follow = STATES[state]
    may_follow |= level < PREDECESSOR_LEVEL  # an older member would commit the entry
    commands = earlier + copied(30, 20, kind)
    commands = to(number, commands) if number else commands
    batched, single = start_copy(level, number), start_copy(level, number)
    for result in (apply(batched, *commands)[-1], [apply(single, each)[0] for each in commands][-1]):
        assert (result.tid, result.is_retryable) == ((p64(30), False) if may_follow else (None, True))
    assert batched.engines[number].reader.current_serial(p64(30)) == (p64(30) if may_follow else None)


@pytest.mark.parametrize("kind", KINDS)
def test_a_refused_transaction_commits_once_its_predecessor_has(kind):
    assert apply(start_copy(), *copied(30, 20, kind), *copied(20), *copied(30, 20, kind))[-1].tid == p64(30)


@pytest.mark.parametrize("kind", KINDS)
def test_a_duplicate_is_answered_whatever_predecessor_it_names(kind):
    result = apply(start_copy(), *copied(30, 0, kind), *copied(30, 20, kind))[-1]
    assert (result.tid, result.is_duplicate) == (p64(30), True)


def test_a_transaction_without_its_own_tid_needs_no_predecessor():
    assert apply(start_copy(), *in_fragments(bytes(16), 30, pb.Transaction(predecessor=p64(20))))[0].tid
