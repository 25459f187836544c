"""`record_class` reads every form of a record's first pickle, and nothing from its state."""

from __future__ import annotations

import pickle
import zlib

import pytest
from raftstorage.client.storage.blob_staging import is_blob_record, may_have_blob
from raftstorage.ops.inspection.pickle_reader import summarize
from raftstorage.proto.records import RecordClass, is_instance_record, may_have_attribute, record_class
from ZODB.blob import Blob
from ZODB.broken import find_global
from ZODB.serialize import ObjectReader


class Outer:
    class Middle:
        class Inner:
            pass


@pytest.mark.parametrize("protocol", range(1, 6))
@pytest.mark.parametrize("cls", [Outer, Outer.Middle, Outer.Middle.Inner])
def test_every_form_and_wrapper(cls, protocol):
    for first in (cls, (cls, ("argument",)), ((__name__, cls.__qualname__), None)):
        record = pickle.dumps(first, protocol) + pickle.dumps([dict, bytes(100_000)], protocol)
        compressed = b".z" + zlib.compress(record)
        for data in (record, compressed, b".h" + record.hex().encode(), b".h" + compressed.hex().encode()):
            assert record_class(data) == (__name__, cls.__qualname__, first is not cls)


def test_a_name_need_not_be_ascii():
    assert record_class(b"\x80\x03c" + "läden\nBücher\n.".encode()).dotted_name == "läden.Bücher"


def test_a_truncated_name_is_unreadable():
    record = pickle.dumps(Outer.Middle.Inner, 3)
    assert {record_class(record[:size]) for size in range(record.rindex(b"R") + 1)} == {None}


@pytest.mark.parametrize("data", [b".z123", b".hxy", b".e secret", b"c\xff\n\xff\n.", pickle.dumps({"a": dict})])
def test_other_data_has_no_class(data):
    assert record_class(data) is None


def test_an_instance_record_has_the_class_itself_and_no_wrapper():
    wanted, state = RecordClass(__name__, "Outer"), pickle.dumps({"size": Outer}, 3)
    record = pickle.dumps(Outer, 3) + state
    assert is_instance_record(record, wanted)
    for other in (pickle.dumps(dict, 3) + state, b".z" + zlib.compress(record, 0), b"", b"Outer"):
        assert not is_instance_record(other, wanted)
    assert may_have_attribute(record, "size") and not may_have_attribute(record, "weight")


BLOB_SPELLINGS = [Blob, (Blob, None), (Blob, ()), (("ZODB.blob", "Blob"), None), (("ZODB.blob", "Blob"), ())]
PYTHON_2_BLOBS = [b"((U\tZODB.blobq\x01U\x04Blobq\x02tNt.", b"((S'ZODB.blob'\np1\nS'Blob'\np2\ntNt."]


def test_a_blob_is_recognized_in_each_spelling_that_zodb_loads():
    reader = ObjectReader(factory=lambda _, module, name: find_global(module, name))
    for first in [pickle.dumps(each, number) for each in BLOB_SPELLINGS for number in range(4)] + PYTHON_2_BLOBS:
        assert type(reader.getGhost(record := first + b"N.")) is Blob
        assert is_blob_record(record) and may_have_blob(b".z" + zlib.compress(record)), first
        assert summarize(record).class_name == "ZODB.blob.Blob", first
