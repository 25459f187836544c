"""Tests of reading records and pickles safely, without importing anything."""

from __future__ import annotations

import os
import pickle
import sys
import tracemalloc
import zlib
from binascii import hexlify
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import transaction
import ZODB
from BTrees.OOBTree import OOBTree
from hypothesis import given, settings
from hypothesis import strategies as st
from persistent import Persistent
from persistent.mapping import PersistentMapping
from persistent.wref import WeakRef
from raftstorage.client import ClientStorage
from raftstorage.ops.inspection.log import jsonable, printable
from raftstorage.ops.inspection.pickle_reader import Reference, load_plain, summarize
from raftstorage.ops.inspection.show import describe
from raftstorage.proto.records import MAX_UNWRAPPED_BYTES
from raftstorage.proto.tids import parse_point_in_time
from ZODB.MappingStorage import MappingStorage
from ZODB.serialize import referencesf
from ZODB.utils import load_current


class Arguments(Persistent):
    """A class whose records include `__new__` arguments."""

    def __new__(cls, *args: object) -> Any:
        return super().__new__(cls)

    def __getnewargs__(self) -> tuple[int]:
        return (1,)


@pytest.fixture
def connection() -> Any:
    other = ZODB.DB(MappingStorage(), database_name="other", databases=(databases := {}))
    db = ZODB.DB(MappingStorage(), database_name="main", databases=databases)
    connection = db.open()
    yield connection
    transaction.abort()
    connection.close()
    other.close()
    db.close()


def stored(connection: Any, found: Any) -> bytes:
    data: bytes = load_current(connection.db().storage, found._p_oid)[0]
    return data


def test_classes_and_references_of_every_form(connection: Any) -> None:
    other_connection = connection.get_connection("other")
    foreign = PersistentMapping()
    other_connection.add(foreign)
    other_connection.root()["x"] = foreign
    root = connection.root()
    root["tree"], root["arguments"], root["weak"] = OOBTree(a=1), Arguments(), WeakRef(root)
    root["foreign"] = foreign
    transaction.commit()
    data = stored(connection, root)
    found = summarize(data)
    assert found.problem == ""
    assert found.class_name == "persistent.mapping.PersistentMapping"
    own = [each for each in found.references if not each.weak and not each.database]
    assert [bytes.fromhex(each.oid) for each in own] == referencesf(data)
    assert "BTrees.OOBTree.OOBTree" in {each.class_name for each in own}
    assert Reference(root._p_oid.hex(), weak=True) in found.references
    assert Reference(foreign._p_oid.hex(), "persistent.mapping.PersistentMapping", "other") in found.references
    assert summarize(stored(connection, root["tree"])).class_name == "BTrees.OOBTree.OOBTree"
    assert summarize(stored(connection, root["arguments"])).class_name == f"{__name__}.Arguments"


def test_nothing_is_imported_or_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "never_imported.py").write_text("raise SystemExit('imported')")

    class Evil:
        def __reduce__(self) -> Any:
            return os.system, (f"touch {tmp_path}/ran",)

    for data in (
        pickle.dumps(Evil()) + pickle.dumps({"x": Evil()}),
        b"cnever_imported\nThing\n." + pickle.dumps(Evil()),
        b"cnever_imported\nThing\n)R." + pickle.dumps({}),
    ):
        found = summarize(data)
        assert isinstance(found.class_name, str)
        with pytest.raises(ValueError, match="not a pickle of plain values"):
            load_plain(data)
    assert summarize(b"cnever_imported\nThing\n." + pickle.dumps({})).class_name == "never_imported.Thing"
    assert not (tmp_path / "ran").exists()
    assert "never_imported" not in sys.modules


HOSTILE = {
    "a dict that is its own key": b"\x80\x03}q\0h\0Ns.",
    "a memo of gigabytes": b"Nr\xff\xff\xff\x7f.",
    "a key of tuples nested too deeply to hash": b"}N" + b"\x85" * 200_000 + b"Ns.",
    "a length of gigabytes without the data": b"B\xff\xff\xff\x7fabc.",
    "an oid of a gigabyte": b"]X\x01\x00\x00\x00wa(J\xff\xff\xff\x3ft\x85aQ.",
    "a list that contains itself": b"]q\x00h\x00a.",
    "a list that doubles many times": b"]" + b"q\x00]h\x00ah\x00a" * 200 + b".",
    "a number of too many digits": b"\x8b\x00\x10\x00\x00" + b"\x7f" * 4096 + b".",
}


@pytest.mark.parametrize("hostile", HOSTILE.values(), ids=HOSTILE)
def test_malicious_pickles_are_harmless(hostile: bytes) -> None:
    tracemalloc.start()
    try:
        assert summarize(b"cmodule\nThing\n." + hostile).class_name == "module.Thing"
        with suppress(ValueError):
            load_plain(hostile)
        assert tracemalloc.get_traced_memory()[1] < 100 << 20
    finally:
        tracemalloc.stop()


@settings(deadline=None)
@given(st.data())
def test_arbitrary_bytes_never_crash_the_reader(data: st.DataObject) -> None:
    values = st.recursive(
        st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text() | st.binary(),
        lambda inner: st.lists(inner) | st.tuples(inner, inner) | st.dictionaries(st.text(), inner),
        max_leaves=8,
    )
    value = data.draw(values)
    data_bytes = bytearray(pickle.dumps(value, data.draw(st.integers(0, 4))))
    assert load_plain(bytes(data_bytes)) == value
    for _ in range(data.draw(st.integers(0, 4))):
        data_bytes[data.draw(st.integers(0, len(data_bytes) - 1))] = data.draw(st.integers(0, 255))
    summarize(bytes(data_bytes))
    with suppress(ValueError):
        jsonable(load_plain(bytes(data_bytes)))


def test_compressed_and_hex_records_are_unwrapped() -> None:
    data = pickle.dumps(PersistentMapping) + pickle.dumps({})
    for wrapped in (b".z" + zlib.compress(data), b".h" + hexlify(data)):
        assert summarize(wrapped).class_name == "persistent.mapping.PersistentMapping"
        assert summarize(wrapped).problem == ""
    assert "more than" in summarize(b".z" + zlib.compress(bytes(MAX_UNWRAPPED_BYTES + 1))).problem


@pytest.mark.parametrize(
    "data", [b"", b".", b".z", b".hx", b"\x80\x03", b"\xff" * 100, b"x\x9c compressed", pickle.dumps(1)]
)
def test_invalid_records_are_reported(data: bytes) -> None:
    assert summarize(data).problem.startswith("not a ZODB record, or truncated: ")


def test_plain_extensions_are_converted_to_json() -> None:
    values = {"path": "/a", "n": 1, "list": [1, (2, None)], b"bytes": b"x"}
    assert jsonable(load_plain(pickle.dumps(values))) == {
        "path": "/a",
        "n": 1,
        "list": [1, [2, None]],
        "b'bytes'": "x",
    }


def test_control_characters_are_replaced() -> None:
    assert (
        printable("größer \x1b[31mred\x07") == "größer \N{REPLACEMENT CHARACTER}[31mred\N{REPLACEMENT CHARACTER}"
    )


@pytest.mark.integration
def test_an_object_can_be_shown_as_of_the_maximum_tid(tmp_path: Path) -> None:
    db = ZODB.DB(ClientStorage(f"embedded:{tmp_path}/database"))
    for at in (None, db.lastTransaction(), parse_point_in_time("9999-12-31"), b"\xff" * 8):
        shown = describe(db.storage, "0x0", at=at)
        assert (shown["class"], shown["next"]) == ("persistent.mapping.PersistentMapping", None)
    assert db.storage.loadAt(bytes(8), b"\xff" * 8) == db.storage.loadAt(bytes(8), db.lastTransaction())
    db.close()


def test_a_repeated_string_is_decoded_once() -> None:
    """Protocols below 3 pickle bytes as a call with a string argument, which a few bytes can repeat."""
    size = 1 << 20
    text = b"X" + size.to_bytes(4, "little") + b"a" * size + b"q\x00"
    called = b"c_codecs\nencode\nq\x01h\x00X\x06\0\0\0latin1q\x02\x86R"
    again = b"h\x01h\x00h\x02\x86R"
    record = b"\x80\x02]q\x03(" + text + called + again * 1000 + b"e.\x80\x02}."
    tracemalloc.start()
    try:
        assert summarize(record).problem == ""
        assert tracemalloc.get_traced_memory()[1] < 20 * size
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("value", ["x" * 30_000, bytes(30_000)])
def test_an_extension_expands_only_in_proportion_to_its_pickle(value: object) -> None:
    for ordinary in ([value] * 10, ["/a/path" * 20] * 1000):
        assert load_plain(pickle.dumps(ordinary, 3)) == ordinary
    with pytest.raises(ValueError, match="too many values"):
        load_plain(pickle.dumps([value] * 3000, 3))


@pytest.mark.parametrize("length", [400, 30_000])
@pytest.mark.parametrize("field", ["class", "database"])
def test_the_references_of_a_record_expand_only_in_proportion_to_it(field: str, length: int) -> None:
    name = "x" * length
    reference = (bytes(8), (name, name + "y")) if field == "class" else ["n", (name * 2, bytes(8))]
    # The reference is memoized once, and each repetition takes three bytes.
    data = pickle.dumps(Persistent, 3) + pickle.dumps(reference, 3)[:-1] + b"q\xff" + b"h\xffQ" * 3000 + b"."
    found = summarize(data)
    assert found.problem
    assert sum(len(each.class_name + each.database) for each in found.references) <= 100 * len(data)
