"""Version compatibility rules, and rejection of newer disk formats before anything is written."""

from __future__ import annotations

import json
import struct
from pathlib import Path

import pytest
from raftstorage.node.datadir import identity
from raftstorage.node.datadir.identity import DirectoryError, NodeDirectory, NodeIdentity
from raftstorage.node.engine import schema
from raftstorage.node.engine.store import rocksdb
from raftstorage.node.engine.store.rocksdb import RocksStore
from raftstorage.node.engine.types import EngineError
from raftstorage.node.main import EXIT_OPTIONS, main
from raftstorage.node.options import OptionError, parse_versions
from raftstorage.node.raft.types import Entry, EntryKind, HardState
from raftstorage.node.versions import (
    FEATURE_LEVEL,
    PROTOCOL,
    VERSIONS,
    Versions,
    check_join_compatibility,
)
from raftstorage.node.wal import Wal, WalError
from raftstorage.node.wal import format as wal_format
from raftstorage.proto.versions import format_range, negotiate_version, supported_range

from tests.support.engines import RocksEngine


@pytest.mark.parametrize(
    ("mine", "theirs", "common"),
    [
        ((1, 1), (1, 1), 1),
        ((1, 3), (2, 5), 3),
        ((2, 5), (1, 3), 3),
        ((1, 9), (4, 4), 4),
        ((1, 1), (2, 2), None),
        ((3, 4), (1, 2), None),
        ((1, 1), (0, 0), None),
        ((1, 3), (3, 2), None),  # an empty range
    ],
)
def test_the_highest_common_protocol_is_chosen(
    mine: tuple[int, int], theirs: tuple[int, int], common: int | None
) -> None:
    assert negotiate_version(mine, theirs) == negotiate_version(theirs, mine) == common


def test_version_ranges_in_handshakes_and_messages() -> None:
    assert supported_range(3, 0) == (3, 3)
    assert supported_range(3, 2) == (2, 3)
    assert (format_range((1, 1)), format_range((1, 3))) == ("1", "1 to 3")


def test_join_compatibility() -> None:
    assert check_join_compatibility(FEATURE_LEVEL, VERSIONS) == ""
    assert check_join_compatibility(1, Versions(level=5), Versions(level=1)) == "", (
        "a newer node that supports the cluster's level must be able to join"
    )
    mine = Versions((2, 3), 2, software="2.0")
    assert check_join_compatibility(2, Versions((1, 2), 2), mine) == ""
    assert check_join_compatibility(2, Versions((2, 3), 1, software="1.9"), mine) == (
        "its software (1.9) is too old for this cluster: it supports feature levels up to 1, "
        "but the cluster is at 2"
    )
    assert check_join_compatibility(2, Versions((1, 1), 2, software="1.0"), mine).startswith(
        "its software (1.0) is too old for this cluster: it supports protocol 1, but the cluster supports 2 to 3"
    )
    assert check_join_compatibility(2, Versions((4, 5), 9, software="4.0"), mine).startswith(
        "its software (4.0) is too new for this cluster: it supports protocol 4 to 5, "
        "but the cluster supports 2 to 3"
    )
    assert check_join_compatibility(2, Versions((2, 5), 9, 3, "4.0"), mine) == (
        "its software (4.0) is too new for this cluster: it requires at least feature level 3, "
        "but the cluster is at 2; "
        "upgrade the members first"
    )


def test_parsing_pretend_versions() -> None:
    assert parse_versions("") is VERSIONS
    assert parse_versions("2:3:4") == Versions((2, 3), 4, 0, f"{VERSIONS.software}, pretending 2:3:4")
    assert parse_versions("1:1:4:2").oldest_level == 2
    for wrong in (
        "1",
        "1:2",
        "1:2:x",
        "2:1:1",
        "0:1:1",
        "1:2:3:4",
        "1:2:3:1:1",
        "1:-2:3",
        f"1:{1 << 32}:1",
        "1:1:²",
    ):
        with pytest.raises(OptionError, match="--pretend-versions"):
            parse_versions(wrong)


def test_pretend_versions_is_hidden_from_the_help(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    assert main(["--help"]) == 0
    shown = capsys.readouterr().out
    assert "--log-level" in shown and "--pretend" not in shown
    options = ["--id", "1", "--dir", str(tmp_path / "node"), "--member", "1=127.0.0.1:7441"]
    assert main([*options, "--pretend-versions", "new"]) == EXIT_OPTIONS
    assert "--pretend-versions 'new' is not MIN:MAX:LEVEL" in capsys.readouterr().err
    assert not (tmp_path / "node").exists()


def test_the_documented_versions_match_the_code() -> None:
    page = (Path(__file__).parents[3] / "docs" / "reference" / "versions.md").read_text()
    assert f"| {FEATURE_LEVEL} | {PROTOCOL[1]} | 1 to {schema.FORMAT} |" in page
    assert f"directory formats 1 to {identity.FORMAT}, and log formats 1 to {wal_format.FORMAT}" in page
    assert negotiate_version(PROTOCOL, PROTOCOL) == PROTOCOL[1]


# ---- newer disk formats ------------------------------------------------------------------------------------

LATER = 99
ME = NodeIdentity("ab" * 16, 1, {1: "127.0.0.1:7441"})


def contents(directory: Path) -> dict[str, tuple[bytes, int]]:
    """Return the content and modification time of every file in the directory tree."""
    return {
        str(path.relative_to(directory)): (path.read_bytes(), path.stat().st_mtime_ns)
        for path in sorted(directory.rglob("*"))
        if path.is_file()
    }


def test_a_newer_directory_format_is_rejected(tmp_path: Path) -> None:
    directory = NodeDirectory.open(tmp_path)
    directory.claim(ME)
    directory.close()
    file = tmp_path / "node.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"format": LATER, "shape": "round"}))
    before = contents(tmp_path)
    with pytest.raises(DirectoryError) as refused:
        NodeDirectory.open(tmp_path)
    assert str(refused.value) == (
        f"{file} has directory format {LATER}, but this software supports formats up to {identity.FORMAT}"
    )
    assert contents(tmp_path) == before


@pytest.mark.parametrize("segment", [0, -1], ids=["all segments", "only the latest segment"])
def test_a_newer_log_format_is_rejected(tmp_path: Path, segment: int) -> None:
    wal = Wal.open(tmp_path, segment_bytes=4096)
    for index in range(1, 20):
        wal.write(HardState(1, 1), [Entry(1, index, EntryKind.COMMAND, bytes(1000))])
    wal.close()
    paths = sorted(path for path in tmp_path.iterdir())
    assert len(paths) > 2
    for path in paths if segment == 0 else paths[-1:]:
        data = bytearray(path.read_bytes())
        data[8:12] = struct.pack(">I", LATER)
        path.write_bytes(data)
    (tmp_path / "0000000000000099.new").write_bytes(b"what the later version was about to write")
    before = contents(tmp_path)
    with pytest.raises(WalError) as refused:
        Wal.open(tmp_path, segment_bytes=4096)
    assert str(refused.value) == (
        f"{paths[segment]} has log format {LATER}; this version supports formats 1 to {wal_format.FORMAT}"
    )
    assert contents(tmp_path) == before


@pytest.mark.parametrize("lives", [1, 3])
def test_a_newer_database_format_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lives: int) -> None:
    directory = tmp_path / "db"
    for life in range(lives):
        engine = RocksEngine(directory)
        engine.apply(Entry(1, life + 1, EntryKind.NOOP))
        engine.flush()
        engine.close()
    assert rocksdb.read_format_file(directory) == schema.FORMAT
    if lives == 1:
        # a power cut can leave a new database's marker in this state
        (directory / rocksdb.FORMAT_FILE).write_bytes(b"")
    with monkeypatch.context() as later_software:
        for module in rocksdb, rocksdb:
            later_software.setattr(module, "FORMAT", LATER)
        rocksdb.check_format(directory)
    store = RocksStore(directory)
    later = schema.seal(struct.pack(">I", LATER) + b"in which nothing else is where it was")
    store.write([("meta", b"state", later)])
    store.flush()
    store.close()
    before = contents(tmp_path)
    with pytest.raises(EngineError) as refused:
        RocksEngine(directory)
    known = f"this version supports only formats up to {schema.FORMAT}"
    assert str(refused.value) == f"the database has format {LATER}, but {known}"
    after = contents(tmp_path)
    assert {name for name in after if after[name] != before.get(name)} <= {"db/rocksdict-config.json"}
    assert after.keys() == before.keys()
    assert {name: data for name, (data, _) in after.items()} == {name: data for name, (data, _) in before.items()}
