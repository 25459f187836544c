"""Tests of copying over-long transaction metadata, and of the exit code when a copy is rejected partway."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import ZODB
import ZODB.config
from persistent.TimeStamp import TimeStamp
from raftstorage.client import ClientStorage
from raftstorage.client.storage.commit import header
from raftstorage.node.service import validation
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer.transactions import may_be_truncated, transaction_metadata, truncate_metadata
from ZODB.Connection import TransactionMetaData
from ZODB.FileStorage import FileStorage
from ZODB.utils import p64

from tests.unit.ops.transfer.files import content_of, make_datafs, run_export, run_import

pytestmark = pytest.mark.integration

#: One ASCII character followed by two-byte characters, so that the size limit falls inside a character.
LONG = "x" + "ö" * 35_000
CUT = ("x" + "ö" * 32_767).encode()


def add(storage: Any, *texts: str, **extension: Any) -> None:
    """Commit one transaction for each description."""
    db = ZODB.DB(storage)
    for n, each in enumerate(texts):
        with db.transaction(note=each) as connection:
            connection.root()["n"] = n
            for name, value in extension.items():
                connection.transaction_manager.get().setExtendedInfo(name, value)
    db.close()


@pytest.fixture
def opened(relstorage: Callable[..., str]) -> Callable[[], Any]:
    """Return a function that opens the RelStorage named "there"."""
    return lambda: ZODB.config.storageFromString(Path(relstorage("there")).read_text())


def test_a_long_description_is_truncated(
    tmp_path: Path,
    db_address: str,
    stored: Callable[[], Any],
    relstorage: Callable[..., str],
    opened: Callable[[], Any],
) -> None:
    add(opened(), "before", LONG, "behind it")
    outcome = run_import(relstorage("there"), db_address, verify=True)
    original = stored()
    (problem,) = outcome.problems
    assert problem.startswith(
        f"{len(LONG.encode()) - len(CUT)} bytes at the end of the description of transaction "
    )
    assert original[2][0].hex() in problem
    assert [each[3] for each in original[1:]] == [b"before", CUT, b"behind it"]
    assert outcome.copied.transactions == outcome.compared.transactions == 4

    add(opened(), "later")
    outcome = run_import(relstorage("there"), db_address, verify=True)
    assert (outcome.copied.transactions, outcome.compared.transactions) == (1, 5)
    assert outcome.problems == [problem]
    # Export back to the source, whose description is longer than the truncated copy.
    add(ClientStorage(db_address), "later still")
    assert run_export(relstorage("there"), db_address, verify=True).copied.transactions == 1


def test_a_database_with_over_long_descriptions_can_be_exported(
    tmp_path: Path, db_address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Earlier versions accepted one byte more than fits in a Data.fs."""
    for module in (header, validation):
        monkeypatch.setattr(module, "MAX_METADATA_BYTES", 65_536)
    add(ClientStorage(db_address), "before", "d" * 65_536)
    out = tmp_path / "out.fs"
    (problem,) = run_export(out, db_address, verify=True).problems
    original = content_of(out)
    assert problem.startswith(f"1 bytes at the end of the description of transaction {original[-1][0].hex()}")
    assert original[-1][3] == b"d" * 65_535
    add(ClientStorage(db_address), "later")
    outcome = run_export(out, db_address, verify=True)
    assert (outcome.copied.transactions, outcome.problems) == (1, [problem])


def test_an_over_long_extension_is_not_a_usage_error(
    db_address: str, stored: Callable[[], Any], relstorage: Callable[..., str], opened: Callable[[], Any]
) -> None:
    add(opened(), "before")
    add(opened(), "long", x="x" * 70_000)
    add(opened(), "behind it")
    for _ in range(2):
        with pytest.raises(
            CommandError, match=r"^transaction [0-9a-f]{16} has an extension of 700\d\d "
        ) as caught:
            run_import(relstorage("there"), db_address)
        assert caught.value.exit_code == 1
        assert [each[3] for each in stored()][1:] == [b"before"]


def test_a_rejection_partway_is_not_a_usage_error(
    tmp_path: Path, db_address: str, stored: Callable[[], Any]
) -> None:
    path = make_datafs(tmp_path / "Data.fs")
    original = content_of(path)
    storage = FileStorage(str(path))
    t = TransactionMetaData()
    storage.tpc_begin(t, TimeStamp(3001, 1, 1, 0, 0, 0.0).raw())
    storage.restore(p64(0), storage._tid, b"data", "", None, t)
    storage.tpc_vote(t)
    storage.tpc_finish(t)
    storage.close()
    with pytest.raises(
        CommandError, match=r"InvalidRequest: transaction .* must not be after the year 2999"
    ) as caught:
        run_import(path, db_address)
    assert caught.value.exit_code == 1
    assert stored() == original


@pytest.mark.parametrize(
    ("end", "kept"),
    [(b"abc", b"abc"), ("\U0001f600".encode(), b""), (b"\x80" * 4, b"")],
    ids=["fits", "emoji", "binary"],
)
def test_metadata_at_the_limit_loses_at_most_three_more_bytes(end: bytes, kept: bytes) -> None:
    start, problems = b"\x80" * 65_532, []
    mock_transaction = SimpleNamespace(
        tid=p64(1), user=b"", description=start + end, extension_bytes=bytes(65_535)
    )
    copied = truncate_metadata(mock_transaction, problems)
    assert copied.description == transaction_metadata(mock_transaction)[1] == start + kept
    assert len(problems) == (end != kept)
    assert may_be_truncated(copied)
