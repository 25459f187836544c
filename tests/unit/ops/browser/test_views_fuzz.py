"""Fuzz tests: every page must render quickly, even for records that no application would write."""

from __future__ import annotations

from typing import Any
from unittest.mock import MagicMock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from raftstorage.ops.browser.app import create_app
from raftstorage.ops.browser.source import Source

EARLIER, LATER = b"\2" + bytes(7), b"\3" + bytes(7)
MAKERS = """
    datetime.datetime datetime.date datetime.timezone datetime.timedelta decimal.Decimal uuid.UUID builtins.set
    builtins.complex copyreg._reconstructor builtins.object _codecs.encode cars.Car ZODB.blob.Blob
    persistent.mapping.PersistentMapping persistent.list.PersistentList BTrees.OOBTree.OOBTree
    BTrees.OOBTree.OOBucket BTrees.OOBTree.OOTreeSet BTrees.Length.Length
    raftstorage.client.collections.index_trees.Members
"""
PAGES = ("/", "/object/1", "/object/0?find=a", "/object/1?find=1", "/object/1?way=1.0+x", "/object/1?way=1.1.0+x")


class Records:
    """A fake storage with two objects, each of which has changed once."""

    def __init__(self) -> None:
        self.records: dict[bytes, tuple[bytes, bytes]] = {}

    def getName(self) -> str:
        return "records"

    def __len__(self) -> int:
        return 1 << 30  # too large for a scan of the references

    def lastTransaction(self) -> bytes:
        return LATER

    def loadBefore(self, oid: bytes, tid: bytes) -> Any:
        is_old = tid <= LATER
        found = self.records.get(oid)
        return found and (found[not is_old], EARLIER if is_old else LATER, None)

    def iterator(self, start: bytes, stop: bytes | None = None) -> Any:
        return (MagicMock(tid=tid, status="p") for tid in (EARLIER, LATER) if tid == start)


def global_of(path: str) -> bytes:
    module, _, name = path.rpartition(".")
    return f"c{module}\n{name}\n".encode()


def opcodes() -> st.SearchStrategy[bytes]:
    """Generate pickled values with arbitrary calls and references."""
    names = st.sampled_from(MAKERS.split()).map(global_of)
    plain = st.one_of(
        st.sampled_from([b"N", b"\x88", b"K\x05", b"]q\x07h\x07a", b"G" + b"\x7f\xf8" + bytes(6)]),
        st.sampled_from(["", "data", "int", "_counts", "sNaN", "1e9", "x" * 500]).map(
            lambda text: b"X" + len(text).to_bytes(4, "little") + text.encode()
        ),
        st.binary(max_size=10).map(lambda data: b"C" + bytes([len(data)]) + data),
        names,
        names.map(lambda name: b"C\x08" + bytes(7) + b"\1" + name + b"\x86Q"),
    )

    def within(inner: st.SearchStrategy[bytes]) -> st.SearchStrategy[bytes]:
        some = st.lists(inner, max_size=4).map(b"".join)
        pairs = st.lists(st.tuples(inner, inner).map(b"".join), max_size=3).map(b"".join)
        return st.one_of(
            some.map(lambda items: b"(" + items + b"t"),
            some.map(lambda items: b"](" + items + b"e"),
            some.map(lambda items: b"\x8f(" + items + b"\x90"),
            pairs.map(lambda items: b"}(" + items + b"u"),
            st.tuples(names, some).map(lambda call: call[0] + b"(" + call[1] + b"tR"),
            st.tuples(names, inner).map(lambda call: call[0] + b")\x81" + call[1] + b"b"),
            st.tuples(inner, inner).map(lambda call: b"".join(call) + b"R"),
        )

    state = st.recursive(plain, within, max_leaves=12)
    return st.tuples(names, state).map(lambda record: b"\x80\x03" + record[0] + b".\x80\x03" + record[1] + b".")


def render_all_pages(records: tuple[bytes, ...]) -> None:
    storage = Records()
    storage.records = {bytes(8): records[:2], bytes(7) + b"\1": records[2:]}  # type: ignore[dict-item]
    source = Source(storage)
    source.blob_size = lambda *_: None  # the fake storage has no blobs
    app = create_app(source)
    app.testing = True
    for page in PAGES:
        assert app.test_client().get(page).status_code in (200, 404), page


@settings(deadline=None, max_examples=30)
@given(st.tuples(*[opcodes()] * 4))
def test_every_page_renders_for_any_record(records: tuple[bytes, ...]) -> None:
    render_all_pages(records)


@pytest.mark.parametrize(
    "state",
    [
        b"}N" + b"\x85" * 200_000 + b"Ns",
        b"]q\x00h\x00a",
        b"]" + b"q\x00]h\x00ah\x00a" * 200,
        b"K\x01" + b"2\x86" * 90,
        b"}X\x01\0\0\0aK\x01" + b"2\x86" * 90 + b"s",
    ],
    ids=["deep", "self-referencing", "doubled", "doubled tuples", "an attribute"],
)
@pytest.mark.timeout(60)
def test_deeply_nested_record_renders_quickly(state: bytes) -> None:
    render_all_pages((b"\x80\x03ccars\nCar\n.\x80\x03" + state + b".",) * 4)
