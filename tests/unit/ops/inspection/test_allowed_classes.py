"""Without --resolve, `undo` imports and calls nothing that a database's records or extensions name."""

from __future__ import annotations

import os
import pickle
import sys
from contextlib import closing, suppress

import pytest
from raftstorage.client import ClientStorage
from raftstorage.client.collections.files.jsonl import dump_jsonl
from raftstorage.client.objects.records.classes import ClassResolver
from raftstorage.client.objects.records.serialize import Unpickler
from raftstorage.ops.inspection.allowed_classes import COLLECTION_CLASSES
from raftstorage.ops.inspection.undo import undo
from raftstorage.ops.output.errors import CommandError
from ZODB.broken import Broken
from ZODB.utils import p64, z64

from tests.support.commits import commit


class Call:
    def __init__(self, function, *arguments):
        self.reduced = function, arguments

    def __reduce__(self):
        return self.reduced


@pytest.fixture
def storage(tmp_path):
    with closing(ClientStorage(f"embedded:{tmp_path}/database")) as storage:
        yield storage


def store(storage, serial, state, extension=None):
    """Commit a new state of object 1, or delete the object if `state` is None."""
    data = None if state is None else b"\x80\x03cpersistent\nPersistent\n." + pickle.dumps(state, 3)
    return commit(storage, {p64(1): (serial, data)}, extension=extension)


@pytest.mark.integration
def test_undo_calls_no_function_of_a_record(storage, tmp_path):
    first = store(storage, z64, {"n": Call(dump_jsonl, [{"a": 1}], str(tmp_path / "called"))})
    second = store(storage, first, {"n": 2})
    store(storage, second, {"n": 3})
    with pytest.raises(CommandError):
        undo(storage, [second], user="", note="", dry_run=True)
    assert not (tmp_path / "called").exists()


@pytest.mark.integration
def test_undoing_a_deletion_does_not_unpickle_its_extension(storage, tmp_path):
    deletion = store(storage, store(storage, z64, {"n": 1}), None, {"x": Call(os.mkdir, str(tmp_path / "called"))})
    assert undo(storage, [deletion], user="", note="", dry_run=False).oids == [p64(1)]
    assert not (tmp_path / "called").exists()


def test_a_record_cannot_make_a_collection_import_a_module(tmp_path, monkeypatch):
    (tmp_path / "named_by_record.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    collection = b"craftstorage.client.collections.collection\nCollection\n)\x81}V_of\nVnamed_by_record.C\nsb"
    add_member = b"(cpersistent\nPersistent\n)\x81" + pickle.ADDITEMS
    with suppress(AttributeError, TypeError):  # the collection has no other state
        Unpickler(collection + add_member + b".", ClassResolver(allowed=COLLECTION_CLASSES).find, id).load()
    assert "named_by_record" not in sys.modules


def test_commands_allow_no_function_of_the_collection_modules():
    find = ClassResolver(allowed=COLLECTION_CLASSES).find
    for module in {name.rpartition(".")[0] for name in COLLECTION_CLASSES}:
        assert all(isinstance(find(module, name), type) for name in vars(sys.modules[module]))


def test_a_function_is_allowed_only_if_the_application_lists_it_or_its_package():
    assert ClassResolver(allowed=[__name__]).find(__name__, "store") is store
    assert ClassResolver(allowed=[f"{__name__}.store"]).find(__name__, "store") is store
    assert issubclass(ClassResolver(allowed=[]).find("BTrees.check", "Printer"), Broken)
