"""An import finds the references to other databases in every binary pickle protocol."""

from __future__ import annotations

import io
import pickle

import pytest
from raftstorage.ops.transfer.findings import Findings
from ZODB.utils import p64

from tests.unit.ops.transfer.histories import pickle_references

#: A pickler starts a new frame after this number of bytes, from protocol 4 on.
FRAME_BYTES = 1 << 16


def make_record(protocol: int, reference: object, padding: int = 0) -> bytes:
    file, target = io.BytesIO(), object()

    class Pickler(pickle.Pickler):
        def persistent_id(self, value: object) -> object:
            return reference if value is target else None

    pickler = Pickler(file, protocol)
    pickler.dump(dict)
    pickler.dump(["x" * padding, target, "more data"])
    return file.getvalue()


@pytest.mark.parametrize("protocol", range(1, pickle.HIGHEST_PROTOCOL + 1))
@pytest.mark.parametrize(
    ("reference", "expected"),
    [
        (["m", ("other", p64(1), dict)], {"other"}),
        (["n", ("other", p64(1))], {"other"}),
        (["w", (p64(1), "other")], set()),
        ((p64(1), dict), set()),
    ],
)
def test_only_strong_references_are_found(protocol: int, reference: object, expected: set[str]) -> None:
    for padding in (0, *range(FRAME_BYTES - 80, FRAME_BYTES)):  # a frame ends at each part of the reference
        findings = Findings()
        findings.inspect_record(make_record(protocol, reference, padding))
        assert findings.referenced_databases == expected, padding


def test_local_and_weak_references_beside_a_strong_reference_name_no_database() -> None:
    findings = Findings()
    findings.inspect_record(pickle_references(p64(1), ["w", (p64(2), "weak")], ["n", ("strong", p64(3))]))
    assert findings.referenced_databases == {"strong"}
