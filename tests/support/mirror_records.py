"""Writes small records with one value each, and reads those values from a mirror."""

from __future__ import annotations

import json
import pickle
import time
from contextlib import closing

from raftstorage.client import ClientStorage
from ZODB.utils import p64

from tests.support.commits import commit
from tests.support.mirrors import query

CLASS = b"\x80\x03cshop\nItem\nq\x00."


def record(value=None, refers_to=(), pickled=None):
    """Return a record whose state is a dict with the value, and a list of references."""
    references = b"".join(b"C\x08" + p64(number) + b"Q" for number in refers_to)
    pickled = pickled or pickle.dumps(value, 3)[2:-1]
    return CLASS + b"\x80\x03}(X\x01\0\0\0v" + pickled + b"X\x01\0\0\0r](" + references + b"eu."


def write(source, records, **metadata):
    """Commit `{oid as a number: record}`."""
    with closing(ClientStorage(source)) as storage:
        changes = {}
        for number, data in records.items():
            changes[p64(number)] = storage.loadAt(p64(number), storage.lastTransaction())[1], data
        return commit(storage, changes, **metadata)


def pack(source):
    with closing(ClientStorage(source)) as storage:
        storage.pack(time.time() + 1, gc=True)


def read_values(target, view="objects"):
    rows = query(target, f"SELECT oid, CAST(state AS TEXT) FROM {view}")  # noqa: S608
    return {int(oid, 16): state and json.loads(state)["v"] for oid, state in rows}
