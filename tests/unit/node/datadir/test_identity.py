"""A node's data directory, and validation of its options."""

from __future__ import annotations

import errno
import fcntl
import json
import os
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from raftstorage.node import main
from raftstorage.node.datadir.identity import (
    DirectoryError,
    DirectoryLocked,
    NodeDirectory,
    NodeIdentity,
    NodeMetadata,
    PendingPromotion,
    default_cluster_id,
)
from raftstorage.node.datadir.startup import open_durable_state
from raftstorage.node.options import NodeOptions, OptionError
from raftstorage.proto.addresses import split_address
from raftstorage.proto.settings.node_command import parse_members
from raftstorage.proto.settings.node_settings import SettingsError

MEMBERS = {1: "127.0.0.1:7441", 2: "127.0.0.1:7442"}
CLUSTER = default_cluster_id(MEMBERS)
ME = NodeIdentity(CLUSTER, 1, MEMBERS)


def claimed(path: Path, identity: NodeIdentity = ME) -> NodeIdentity:
    directory = NodeDirectory.open(path)
    try:
        return directory.claim(identity)
    finally:
        directory.close()


def test_a_directory_is_made_locked_and_opened_again(tmp_path: Path) -> None:
    path = tmp_path / "deep" / "node"
    directory = NodeDirectory.open(path)
    assert directory.metadata is None
    first = directory.claim(ME)
    with pytest.raises(DirectoryLocked, match="in use"):
        NodeDirectory.open(path)
    directory.close()
    assert (first.cluster_id, first.node_id, first.members) == (CLUSTER, 1, MEMBERS)
    assert claimed(path) == first, "the directory id must not change"
    assert claimed(path, NodeIdentity("", 0, {})) == first, "the identity must be read from the directory"
    assert json.loads((path / "node.json").read_text()) == {
        "format": 2,
        "cluster_id": CLUSTER,
        "node_id": 1,
        "instance": first.instance,
        "members": {"1": MEMBERS[1], "2": MEMBERS[2]},
        "wants_vote": False,
        "replaces": 0,
        "met": {},
    }
    assert len(first.instance) == 32
    assert claimed(tmp_path / "another").instance != first.instance
    assert not list(path.glob("*.tmp"))


def test_removing_the_lock_file_does_not_admit_a_second_writer(tmp_path):
    first = NodeDirectory.open(tmp_path)
    with open_durable_state(first, first.claim(ME)):
        for path in (tmp_path / "lock", tmp_path / "db" / "LOCK"):
            path.unlink()
        with pytest.raises(DirectoryLocked, match="lock file was removed"):
            NodeDirectory.open(tmp_path)
    first.close()
    assert claimed(tmp_path).node_id == ME.node_id


def test_only_one_of_two_processes_opens_the_log_of_a_new_directory(tmp_path):
    first = NodeDirectory.open(tmp_path)
    identity = first.claim(ME)
    (tmp_path / "lock").unlink()
    second = NodeDirectory.open(tmp_path)
    with open_durable_state(first, identity), pytest.raises(DirectoryLocked), open_durable_state(second, identity):
        pass
    first.close()
    second.close()


def test_a_file_system_without_locks_is_not_reported_as_in_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Examples are NFS without statd, and Lustre mounted without flock."""

    def flock(descriptor: int, flags: int) -> None:
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    monkeypatch.setattr(fcntl, "flock", flock)
    with pytest.raises(
        DirectoryError, match=r"cannot be locked: No locks available.* file system that supports locks"
    ) as no:
        NodeDirectory.open(tmp_path)
    assert not isinstance(no.value, DirectoryLocked)


def test_a_refused_directory_is_not_left_locked(tmp_path: Path) -> None:
    claimed(tmp_path)
    with pytest.raises(DirectoryError):
        claimed(tmp_path, NodeIdentity(CLUSTER, 2, MEMBERS))
    claimed(tmp_path)


def test_a_pending_promotion_is_persisted(tmp_path: Path) -> None:
    directory = NodeDirectory.open(tmp_path)
    metadata = NodeMetadata(NodeIdentity(CLUSTER, 7, {}, "ab" * 16), PendingPromotion(vote=True, replaces=3))
    directory.write(metadata)
    directory.close()
    again = NodeDirectory.open(tmp_path)
    assert again.metadata == metadata
    again.close()


def test_the_directory_ids_of_initial_members_are_persisted(tmp_path: Path) -> None:
    """The membership records them only after all have connected. A disk loss before that must still be
    detected.
    """
    directory = NodeDirectory.open(tmp_path / "n1")
    directory.claim(NodeIdentity("c" * 32, 1, {1: "a:1", 2: "b:1"}))
    directory.record_founder(2, "d" * 32)
    directory.close()
    directory = NodeDirectory.open(tmp_path / "n1")
    assert directory.metadata is not None and directory.metadata.founder_instances == {2: "d" * 32}
    directory.close()


def test_a_format_1_directory_gets_an_id_and_its_members(tmp_path: Path) -> None:
    (tmp_path / "node.json").write_text(_identity(1, CLUSTER, 1))
    first = claimed(tmp_path)
    assert (first.members, len(first.instance)) == (MEMBERS, 32)
    assert claimed(tmp_path) == first


def _identity(layout: int, cluster_id: str, node_id: int, **more: Any) -> str:
    return json.dumps({"format": layout, "cluster_id": cluster_id, "node_id": node_id} | more)


GOOD = {"instance": "ab" * 16, "members": {}, "wants_vote": False, "replaces": 0}


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (_identity(1, CLUSTER, 2), "belongs to node 2"),
        (_identity(2, CLUSTER, 2, **GOOD), "belongs to node 2"),
        (_identity(1, "0" * 32, 1), "belongs to cluster 000"),
        (_identity(3, CLUSTER, 1), "directory format 3"),
        (_identity(2, CLUSTER, 1), "not a valid node identity"),
        (_identity(2, CLUSTER, 1, **GOOD | {"instance": "x"}), "not a valid node identity"),
        (_identity(2, CLUSTER, 1, **GOOD | {"members": [1]}), "not a valid node identity"),
        ('{"format": 1}', "not a valid node identity"),
        ("[1]", "not a valid node identity"),
        ("", "not a valid node identity"),
    ],
)
def test_a_foreign_identity_is_refused(tmp_path: Path, content: str, message: str) -> None:
    (tmp_path / "node.json").write_text(content)
    with pytest.raises(DirectoryError, match=message):
        claimed(tmp_path)
    assert (tmp_path / "node.json").read_text() == content


def test_data_without_an_identity_is_refused(tmp_path: Path) -> None:
    (tmp_path / "log").mkdir()
    with pytest.raises(DirectoryError, match=r"no node\.json"):
        NodeDirectory.open(tmp_path)


def test_a_file_is_rejected_as_a_directory(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(DirectoryError, match="cannot be used"):
        NodeDirectory.open(tmp_path / "file")


def test_the_default_cluster_id_depends_on_all_members_and_not_on_their_order() -> None:
    assert default_cluster_id(dict(reversed(MEMBERS.items()))) == CLUSTER
    assert default_cluster_id(MEMBERS | {3: "127.0.0.1:7443"}) != CLUSTER
    assert default_cluster_id({1: MEMBERS[2], 2: MEMBERS[1]}) != CLUSTER
    assert len(CLUSTER) == 32
    assert NodeOptions(1, Path("x"), MEMBERS).identity().cluster_id == CLUSTER


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"node_id": -1}, "--id -1"),
        ({"node_id": 3}, "not among the members"),
        ({"node_id": 1 << 62, "members": {1 << 62: "a:1"}}, "--id"),  # out of range for a membership
        ({"members": MEMBERS | {1 << 62: "a:1"}}, "--member's id"),
        ({"members": {}}, "no address to listen on"),
        ({"members": {1: "a:1", 2: "a:1"}}, "the same address"),
        ({"members": {1: "a:0"}}, "cannot be dialled"),
        ({"join": ("a:1",)}, "use only one of them"),
        ({"members": {}, "listen": "a:1", "join": ("a:0",)}, "cannot be dialled"),
        ({"members": {}, "listen": "a:1", "join": ("a",)}, "host:port"),
        ({"standby": True}, "--standby"),
        ({"alone": True}, "--alone"),
        ({"members": {}, "listen": "a:1", "rejoin": True}, "--rejoin requires"),
        ({"learner": True}, "--learner"),
        ({"members": {}, "listen": "0.0.0.0:1"}, "--advertise"),
        ({"advertise": "a:0"}, "cannot be dialled"),
        ({"log_keep_bytes": -1}, "--log-keep-mib"),
        ({"log_keep_seconds": 0}, "--log-keep-seconds"),
        ({"cache_bytes": 1}, "--cache-mib"),
        ({"members": {1: "a:1"}, "ask": ("a:1",)}, "--ask requires"),
        ({"ask": ("a:0",), "rejoin": True}, "cannot be dialled"),
        ({"snapshot_bytes_per_second": 1}, "--snapshot-mib-per-second"),
        ({"listen": "7441"}, "host:port"),
        ({"listen": "host:70000"}, "host:port"),
        ({"listen": "::1:7441"}, "brackets"),
        ({"metrics": "nowhere"}, "host:port"),
        ({"cluster_id": "xyz"}, "hexadecimal"),
        ({"tick_ms": 0}, "--tick-ms 0"),
        ({"election_ticks": 2}, "--election-ticks 2"),
        ({"max_record_bytes": 0}, "--max-record-bytes"),
        ({"max_transaction_bytes": 1 << 40}, "--max-transaction-bytes"),
        ({"lease_ms": 0}, "--lease-ms"),
        ({"log_format": "xml"}, "--log-format"),
        ({"log_level": "loud"}, "--log-level"),
    ],
)
def test_invalid_options_are_rejected(changes: dict[str, Any], message: str) -> None:
    good: dict[str, Any] = {"node_id": 1, "directory": Path("x"), "members": MEMBERS}
    NodeOptions(**good)
    with pytest.raises(OptionError, match=message):
        NodeOptions(**good | changes)


def test_members_and_addresses() -> None:
    assert parse_members(["1=a:1", "2=[::1]:2"]) == {1: "a:1", 2: "[::1]:2"}
    assert split_address("[::1]:2") == ("::1", 2)
    for bad in (["1"], ["one=a:1"], ["1=a:1", "1=b:1"]):
        with pytest.raises(SettingsError):
            parse_members(bad)


def test_addresses_may_be_comma_separated_as_in_other_commands(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen_options: list[NodeOptions] = []

    async def serve(options: NodeOptions, *more: object) -> None:
        seen_options.append(options)

    monkeypatch.setattr(main, "_serve", serve)
    monkeypatch.setattr(main, "raise_open_files_limit", lambda: None)
    monkeypatch.setattr(main, "SWITCH_INTERVAL_SECONDS", sys.getswitchinterval())
    argv = ["--dir", str(tmp_path), "--listen", "me:1", "--rejoin", "--ask", "d:4,e:5"]
    assert main.main([*argv, "--join", "a:1, b:2,", "--join", "c:3"]) == 0
    assert seen_options[0].others == ("a:1", "b:2", "c:3", "d:4", "e:5")
    for bad in ("", "a:1,,b:2", "a:1 b:2"):
        assert main.main([*argv, "--join", bad]) == 2


def test_a_failed_write_keeps_the_identity(tmp_path: Path) -> None:
    first = claimed(tmp_path)
    with (
        closing(NodeDirectory.open(tmp_path)) as directory,
        mock.patch("raftstorage.proto.util.files.sync", side_effect=OSError),
        pytest.raises(DirectoryError, match="cannot be written"),
    ):
        directory.write(replace(directory.metadata, identity=NodeIdentity(CLUSTER, 2, MEMBERS)))
    assert claimed(tmp_path) == first


def test_an_unreadable_identity_is_not_replaced(tmp_path: Path) -> None:
    first = claimed(tmp_path)
    with (
        mock.patch.object(Path, "read_bytes", side_effect=PermissionError),
        pytest.raises(DirectoryError, match="cannot be read"),
    ):
        claimed(tmp_path)
    assert claimed(tmp_path) == first
