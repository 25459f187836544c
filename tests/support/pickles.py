"""Sample records and generated pickles for tests of the code that finds object references."""

from __future__ import annotations

import io
from typing import Any

import ZODB
from BTrees.IOBTree import IOBTree
from BTrees.OOBTree import OOBTree, OOTreeSet
from hypothesis import strategies as st
from persistent import Persistent
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from persistent.wref import WeakRef
from ZODB.MappingStorage import MappingStorage

from tests.support.engine_commands import p64


def records_of(*objects: Any) -> list[bytes]:
    """Return all records of a database that has `objects` in its root."""
    storage = MappingStorage()
    database = ZODB.DB(storage)
    with database.transaction() as connection:
        connection.root()["objects"] = list(objects)
    found = [record.data for each in storage.iterator() for record in each]
    database.close()
    return found


class Held(Persistent):
    def __init__(self, **values: Any) -> None:
        self.__dict__.update(values)


def a_database() -> list[bytes]:
    leaf = Held(name="leaf", blob=b"\x00" * 70_000, text="ä" * 300)
    tree = OOBTree({f"key{number}": Held(number=number, twice=[leaf, leaf]) for number in range(300)})
    ints = IOBTree({number: PersistentList([number, leaf]) for number in range(200)})
    weak = Held(weak=WeakRef(leaf), strong=leaf, mixed={"a": (leaf, None), 7: {"b": [1.5, -3, 1 << 90, True]}})
    return records_of(leaf, tree, ints, weak, PersistentMapping(a=leaf, b=tree), OOTreeSet(range(500)), Held())


class Pickled:
    """Builds the pickles of a ZODB record, with references of every form."""

    def __init__(self, protocol: int, pickler: Any) -> None:
        self.file = io.BytesIO()
        self.pickler = pickler(self.file, protocol)
        self.pickler.persistent_id = lambda value: value.to if isinstance(value, Reference) else None

    def record(self, *values: Any) -> bytes:
        for value in values:
            self.pickler.dump(value)
        return self.file.getvalue()


class Reference:
    def __init__(self, to: Any) -> None:
        self.to = to


oids = st.integers(0, (1 << 64) - 1).map(p64)
classes = st.sampled_from([("module", "Class"), (("module", "Class"), (1,)), Persistent, None])
targets = st.one_of(
    oids,
    st.tuples(oids, classes),
    st.tuples(oids, classes),
    oids.map(lambda oid: [oid]),
    oids.map(lambda oid: ["w", (oid,)]),
    st.tuples(oids, classes).map(lambda pair: ["m", ("other", *pair)]),
)
states = st.recursive(
    st.one_of(targets.map(Reference), oids, st.binary(max_size=300), st.text(max_size=20), st.integers(),
              st.floats(), st.none(), st.booleans(), st.just("shared" * 2)),
    lambda inner: st.one_of(
        st.lists(inner), st.tuples(inner), st.tuples(inner, inner), st.lists(inner).map(tuple),
        st.dictionaries(st.one_of(st.text(max_size=8), st.integers()), inner), inner.map(lambda one: [one, one]),
    ),
    max_leaves=25,
)  # fmt: skip

MANY = 200_000
BOMBS = {
    # zodbpickle's noload crashes on the first bomb, and allocates 64 GiB for the third
    "a key of nested tuples": b"})" + b"\x85" * MANY + b"Ns.N.",
    "shared tuples as a key": b"})" + b"2\x86" * 200 + b"Ns.N.",
    "a memo index": b"Nr\xff\xff\xff\xff.N.",
    "an old memo index": b"Np99999999999999999999\n.N.",
    "a size": b"\x8e" + b"\xff" * 8 + b".N.",
    "a long": b"\x8b\xff\xff\xff\xff.N.",
    "marks": b"(" * MANY,
    "values": b"N" * MANY,
    "lists": b"]" * MANY,
    "copies": b"N" + b"2" * MANY,
    "a memo": b"N" + b"\x94" * MANY,
    "oids": b"U\x08aaaaaaaa" * (MANY // 10),
    "lines": b"(i" + b"\n" * MANY,
}
