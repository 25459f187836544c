"""The databases that a record refers to, compared with the raw ids that ZODB's `persistent_load` gets."""

import enum
import pickle
import random
from collections import OrderedDict
from contextlib import ExitStack, closing
from datetime import date
from io import BytesIO

import pytest
import ZODB
from persistent import Persistent
from persistent.mapping import PersistentMapping
from persistent.wref import WeakRef
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.calls import gc_marker
from raftstorage.client.zodb.records.references import find_referenced_databases
from ZODB._compat import HIGHEST_PROTOCOL
from ZODB.serialize import ObjectReader
from zodbpickle import pickle as zodbpickle

NAMES = ["shop", "photoshop", "m", "w", "12345678", "bücher", "x" * 300]
TEXT = "photoshop files are at https://example.org/f/4keQ9x"


class Name(enum.StrEnum):
    SHOP = "shop"


class Reference:
    def __init__(self, raw):
        self.raw = raw


class Holder:
    """Holds a value in its state, and another in the arguments of `__new__`."""

    def __new__(cls, *arguments):
        return super().__new__(cls)

    def __init__(self, argument, value):
        self.argument = argument
        self.value = value

    def __getnewargs__(self):
        return (self.argument,)


class Items(list):
    pass


class Sized(Persistent):
    """ZODB leaves the class out of a reference to an object with arguments for `__new__`."""

    def __getnewargs__(self):
        return ()


def make_reference(rng):
    """Return a reference in one of the forms that `ZODB.serialize` documents."""
    name = rng.choice(NAMES)
    oid = rng.choice([rng.randbytes(8), bytes(8), b"shopeQ.."])
    cls = rng.choice([PersistentMapping, ("persistent.mapping", "PersistentMapping")])
    local = [oid, (oid, cls), [oid], ["w", (oid,)]]
    foreign = [["w", (oid, name)], ["n", (name, oid)], ["m", (name, oid, cls)]]
    return Reference(rng.choice(local + foreign))


def make_value(rng, made, depth=3):
    """Return a nested value. Some of its parts are in `made` already, so the pickle takes them from its memo."""
    if made and rng.random() < 0.15:
        return rng.choice(made)
    if not depth or rng.random() < 0.2:
        lookalike = ["n", (rng.choice(NAMES), bytes(8))]
        plain = rng.choice([TEXT, rng.choice(NAMES), lookalike, rng.randbytes(9), 1 << 70, date(2020, 1, 1)])
        value = make_reference(rng) if rng.random() < 0.3 else plain
    else:
        items = [make_value(rng, made, depth - 1) for _ in range(rng.randint(2, 3))]
        containers = [items, tuple(items), Items(items), dict(enumerate(items)), OrderedDict(enumerate(items))]
        keyed = [{make_reference(rng): items}, {make_reference(rng)}, frozenset([make_reference(rng)])]
        value = rng.choice([*containers, *containers, *keyed, Holder(*items[:2])])
    made.append(value)
    return value


def make_record(protocol, state, arguments=None):
    def persistent_id(value):
        return value.raw if isinstance(value, Reference) else None

    file = BytesIO()
    # Python's pickler writes the protocols that ZODB can neither write nor read.
    pickler = (zodbpickle if protocol <= HIGHEST_PROTOCOL else pickle).Pickler(file, protocol)
    pickler.persistent_id = persistent_id
    pickler.dump((PersistentMapping, arguments))
    pickler.dump(state)
    return file.getvalue()


class MockConnection:
    """Records the databases that ZODB opens for a reference. Each object is cached already."""

    def __init__(self):
        self.opened = set()
        self._cache = self

    def get_connection(self, name):
        self.opened.add(name)
        return self

    def get(self, oid, default=None):
        return object()


def load_database_names(record, protocol):
    """Return the databases that ZODB opens when its `persistent_load` gets the record's raw ids."""
    connection = MockConnection()
    unpickler = (zodbpickle if protocol <= HIGHEST_PROTOCOL else pickle).Unpickler(BytesIO(record))
    reader = ObjectReader(connection, connection)
    unpickler.persistent_load = lambda raw: Reference(reader._persistent_load(raw))
    unpickler.load()
    unpickler.load()
    return connection.opened


@pytest.mark.parametrize("protocol", range(1, pickle.HIGHEST_PROTOCOL + 1))
def test_no_database_that_zodb_would_open_is_missed(rng: random.Random, protocol):
    seen = set()
    for _ in range(400):
        made = []
        record = make_record(protocol, arguments=(make_value(rng, made, 1),), state=make_value(rng, made))
        expected = load_database_names(record, protocol)
        found = find_referenced_databases(record)
        assert found == expected or (found is None and protocol != HIGHEST_PROTOCOL), record
        seen |= expected
    assert seen == set(NAMES)


def test_protocol_0_has_only_references_that_are_text():
    record = make_record(0, [TEXT, Reference("shop1234")])
    assert load_database_names(record, 0) == set()
    assert find_referenced_databases(record) == set()


def test_a_record_that_does_not_parse_completely_is_unknown():
    record = make_record(3, {"text": TEXT, "link": Reference(bytes(8))})
    assert find_referenced_databases(record) == set()
    for damaged in [*(record[:size] for size in range(len(record))), record + record, b".z" + record]:
        assert find_referenced_databases(damaged) is None


@pytest.mark.parametrize(
    "raw",
    [
        ["n", (Name.SHOP, bytes(8))],
        ["w", (bytes(8), Name.SHOP)],
        ["n", Items(["shop", bytes(8)])],
        Items(["n", ("shop", bytes(8))]),
        ["future", ("shop", bytes(8))],
        [],
    ],
)
def test_a_reference_that_could_hide_a_name_is_unknown(raw):
    assert find_referenced_databases(make_record(3, Reference(raw))) is None


def test_no_class_is_imported():
    assert find_referenced_databases(b"\x80\x03cno.such\nClass\n.cno.such\nfunction\n)R.") == set()


REFERENCES = {
    "strong": lambda root: root["page"],
    "without a class": lambda root: root["sized"],
    "weak": lambda root: WeakRef(root["page"]),
    "nested": lambda root: Holder({"pages": [root["page"]]}, None),
}


@pytest.mark.integration
@pytest.mark.parametrize("with_savepoint", [False, True])
@pytest.mark.parametrize("kind", REFERENCES)
def test_text_does_not_mark_a_database_but_a_reference_does(tmp_path, kind, with_savepoint):
    def save(make_value):
        with databases["site"].transaction() as connection:
            other = connection.get_connection("shop").root()
            connection.root()["page"] = PersistentMapping(text=TEXT, value=make_value(other))
            if with_savepoint:
                connection.transaction_manager.savepoint()
        return gc_marker.has_mark(databases["shop"].storage.cluster)

    databases = {}
    with ExitStack() as stack:
        for name in ("site", "shop"):
            storage = ClientStorage(f"embedded:{tmp_path}/{name}")
            stack.enter_context(closing(ZODB.DB(storage, database_name=name, databases=databases)))
        with databases["shop"].transaction() as connection:
            connection.root().update(page=PersistentMapping(), sized=Sized())
        assert not save(lambda other: None)
        assert not save(lambda other: WeakRef(PersistentMapping()))
        assert save(REFERENCES[kind])
