"""Each metadata field of a transaction reaches its header, whichever other fields are set."""

from __future__ import annotations

import pickle
from types import SimpleNamespace

import pytest
from raftstorage.client.storage.commit.header import build_header
from raftstorage.client.storage.errors import InvalidRequest
from raftstorage.proto import MAX_METADATA_BYTES
from raftstorage.proto import storage_pb2 as pb

TID = b"12345678"


def make_transaction(**fields):
    """Return the transaction of another storage, which has no `extension_bytes`."""
    return SimpleNamespace(**{"user": "", "description": b"", "extension": {}} | fields)


@pytest.mark.parametrize("status", ["\xe9", b"\xe9"])
@pytest.mark.parametrize(
    ("fields", "tid", "expected"),
    [
        ({}, None, {}),
        ({}, TID, {"tid": TID}),
        ({"user": "\xe9"}, None, {"user": b"\xc3\xa9"}),
        ({"description": b"why"}, None, {"description": b"why"}),
        ({"extension_bytes": b"pickle"}, None, {"extension": b"pickle"}),
    ],
)
def test_a_field_alone_is_kept(status, fields, tid, expected):
    assert build_header(make_transaction(**fields), tid, status) == pb.Transaction(status=b"\xe9", **expected)


def test_an_extension_without_a_pickle_is_pickled():
    assert pickle.loads(build_header(make_transaction(extension={"a": 1}), None, " ").extension) == {"a": 1}


@pytest.mark.parametrize(("tid", "prefix"), [(None, ""), (TID, f"transaction {TID.hex()}: ")])
def test_the_error_names_a_transaction_that_has_a_tid(tid, prefix):
    with pytest.raises(InvalidRequest, match=f"^{prefix}user is longer"):
        build_header(make_transaction(user=bytes(MAX_METADATA_BYTES + 1)), tid, " ")
