"""Reference extraction matches ZODB for well-formed records, and raises at most ValueError for other input."""

from __future__ import annotations

import itertools
import pickle
import random
import subprocess
import sys
import tracemalloc
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from raftstorage.proto.records import OPCODES_PER_STEP, may_have_references, references, scan
from ZODB.serialize import referencesf
from zodbpickle import pickle as zodbpickle

from tests.support.engine_commands import p64
from tests.support.fuzzing import explore
from tests.support.pickles import (
    BOMBS,
    Pickled,
    Reference,
    a_database,
    states,
)


def test_references_match_zodb_for_real_records() -> None:
    records = a_database()
    assert len(records) > 500
    for record in records:
        assert references(record) == referencesf(record)
        assert may_have_references(record) or not referencesf(record)
    assert not all(map(may_have_references, records))
    assert sum(len(references(record)) for record in records) > 1000


@given(state=states)
def as_noload(state: Any) -> None:
    record = Pickled(3, zodbpickle.Pickler).record(("module", "Class"), state)
    assert references(record) == referencesf(record)


def test_references_of_every_form_as_noload_finds_them() -> None:
    explore(as_noload, 120)


def test_records_of_early_zodb_versions() -> None:
    """Oids used to be strings, possibly unicode, and the text protocol wrote them as lines."""
    oid = b"abcd\x7f\x00\n\x01"
    old = b"(U\x06moduleU\x05Classtq\x01.}q\x02(U\x01aq\x03(U\x08%bh\x01tQU\x01bq\x04]q\x05(U\x08%bh\x01tQau."
    lines = b"N.(S'abcd\\x7f\\x00\\n\\x01'\np5\n(g5\nNtQ(g5\ntQ."
    for record in (old % (oid, oid), lines):
        assert references(record) == referencesf(record) == [oid, oid]
    assert references(b"N.Pabcdefgh\n.") == referencesf(b"N.Pabcdefgh\n.") == [b"abcdefgh"]
    assert may_have_references(b"N.Pabcdefgh\n.")
    assert references(old % (b"\xff" * 8, oid)) == [b"\xff" * 8, oid]  # noload does not treat this as text


# name-defined]  # the pure Python pickler supports persistent_id
class _Newer(pickle._Pickler):  # type: ignore[misc,
    pass


@given(state=states, protocol=st.sampled_from([4, 5]))
def in_newer_protocols(state: Any, protocol: int) -> None:
    old = Pickled(3, zodbpickle.Pickler).record(("module", "Class"), state)
    new = Pickled(protocol, _Newer).record(("module", "Class"), state)
    assert references(new) == references(old)


def test_protocols_that_zodb_does_not_write_yet() -> None:
    explore(in_newer_protocols, 100)


@given(data=st.data())
def any_bytes(data: st.DataObject) -> None:
    record = data.draw(st.one_of(st.binary(max_size=60), st.sampled_from(_SAMPLE_RECORDS)))
    for _ in range(data.draw(st.integers(0, 4))):
        at = data.draw(st.integers(0, len(record)))
        record = record[:at] + data.draw(st.binary(max_size=3)) + record[at + data.draw(st.integers(0, 3)) :]
    try:
        found = references(record)
    except ValueError:
        return
    assert all(len(oid) == 8 for oid in found)


_SAMPLE_RECORDS = [record for record in a_database() if len(record) < 2000][:60]


def test_any_bytes_give_references_or_a_value_error() -> None:
    explore(any_bytes, 400)


def test_random_opcodes_by_the_ten_thousand() -> None:
    """Random bytes are rarely valid opcodes, so this test draws from the opcodes."""
    random_bytes = random.Random(7)
    codes = [getattr(pickle, name) for name in pickle.__all__ if name.isupper() and name != "HIGHEST_PROTOCOL"]
    codes = [code for code in codes if isinstance(code, bytes) and len(code) == 1]
    assert len(codes) > 60
    ended = 0
    for _ in range(30_000):
        record = b"N" * random_bytes.randrange(4) + b"".join(
            random_bytes.choices(codes, k=random_bytes.randrange(1, 30))
        )
        try:
            references(record + b".N.")
        except ValueError:
            continue
        ended += 1
    assert ended > 300


@pytest.mark.parametrize("cut", range(1, 60))
def test_a_truncated_record_is_rejected(cut: int) -> None:
    record = Pickled(3, zodbpickle.Pickler).record(("module", "Class"), {"a": Reference(p64(7)), "b": [b"c" * 8]})
    with pytest.raises(ValueError, match="not a ZODB record"):
        references(record[:-cut])


@pytest.mark.integration
def test_nothing_is_imported_or_called() -> None:
    """The pickles would write a file or import a module if they were executed."""
    hostile = b"cos\nsystem\n(S'echo harm > harm.txt'\ntR.cantigravity\nxkcd\n}."
    script = (
        "import sys; from raftstorage.proto.records import references; before = set(sys.modules)\n"
        f"assert references({hostile!r}) == []; assert set(sys.modules) == before\n"
        "assert not [n for n in sys.modules if n.split('.')[0] in ('zodbpickle', 'ZODB', 'persistent')]"
    )
    done = subprocess.run([sys.executable, "-W", "ignore", "-c", script], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("name", BOMBS)
def test_a_pickle_bomb_uses_few_resources(name: str) -> None:
    bomb = BOMBS[name]
    tracemalloc.start()
    try:
        assert references(bomb) == []
    except ValueError:
        pass
    finally:
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
    assert peak < 12 * len(bomb) + 100_000


def test_a_reference_that_is_not_an_oid_is_rejected() -> None:
    for reference in (b"N", b"U\x03abc", b"K\x01", b")", b"]\x85"):
        with pytest.raises(ValueError, match="is not an oid"):
            references(b"N." + reference + b"Q.")


def test_a_large_record_is_scanned_in_steps() -> None:
    record = Pickled(3, zodbpickle.Pickler).record(None, [Reference(p64(number)) for number in range(20_000)])
    found: list[bytes] = []
    counts = [0] + [len(found) for _ in scan(record, found)]
    assert len(counts) > 5
    assert all(after - before <= OPCODES_PER_STEP for before, after in itertools.pairwise(counts))
    assert found == [p64(number) for number in range(20_000)]
