"""The zodburi resolvers for `raftstorage://` and `raftstorage+embedded://`."""

from __future__ import annotations

import os
from pathlib import Path
from unittest import mock

import pytest
import ZODB
import zodburi
from raftstorage.client import Blob, ClientDisconnected, ClientStorage
from raftstorage.client import open as open_database
from raftstorage.client.config import uri
from raftstorage.client.options import STORAGE_OPTIONS
from raftstorage.ops.arguments.database import apply_uri
from raftstorage.proto.transport.tls import TOKEN_VARIABLE


@pytest.mark.integration
def test_an_embedded_uri_passes_storage_and_database_arguments(tmp_path: Path) -> None:
    factory, arguments = zodburi.resolve_uri(
        f"raftstorage+embedded:///{tmp_path}/one?name=first&wait_timeout=2.5&commit_timeout=5"
        "&consistency=linearizable&database_name=main&connection_pool_size=3&connection_cache_size=50"
    )
    assert arguments == {"database_name": "main", "pool_size": 3, "cache_size": 50}
    db = ZODB.DB(factory(), **arguments)
    try:
        assert isinstance(db.storage, ClientStorage)
        assert db.storage.getName() == "first"
        assert db.storage.cluster.wait_timeout == 2.5
        assert db.storage.cluster.commit_timeout == 5.0
        with db.transaction() as connection:
            connection.root()["x"] = 1
    finally:
        db.close()
    read_only, arguments = zodburi.resolve_uri(f"raftstorage+embedded://{tmp_path}/./one?read_only=1")
    assert arguments["database_name"] == "unnamed"
    storage = read_only()
    assert storage.isReadOnly()
    storage.close()


def test_addresses_and_options_are_parsed(monkeypatch: pytest.MonkeyPatch) -> None:
    opened: list[object] = []
    monkeypatch.setattr(
        "raftstorage.client.storage.ClientStorage", lambda *args, **options: opened.append((args, options))
    )
    for text in ("raftstorage://one:1,[::1]:2", "raftstorage://one:1,[::1]:2/", "raftstorage://one:1,[::1]:2/?"):
        zodburi.resolve_uri(text)[0]()
    zodburi.resolve_uri(
        "raftstorage://one:1/?wait=no&read_only=true&cache_size=5MB&blob_dir=/b&blob_cache_size=1gb&shared_blob_dir=0"
        "&tls=/t&token_file=/t/token&other_site=far:1,away:2"
    )[0]()
    assert opened == [((("one:1", "[::1]:2"),), {})] * 3 + [
        (
            (("one:1",),),
            {
                "wait": False,
                "read_only": True,
                "cache_size": 5 << 20,
                "blob_dir": "/b",
                "blob_cache_size": 1 << 30,
                "shared_blob_dir": False,
                "tls": "/t",
                "token_file": "/t/token",
                "other_site": ("far:1", "away:2"),
            },
        )
    ]


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("raftstorage://", "at least one address"),
        ("raftstorage://one", "host:port: 'one'"),
        ("raftstorage://one:1/main/more", "invalid database name 'main/more'"),
        ("raftstorage://one:1/?wait=perhaps", "wait: not a valid boolean"),
        ("raftstorage://one:1/?wait_timeout=-1", "wait_timeout: not a number of seconds"),
        ("raftstorage://one:1/?cache_size=-1MB", "cache_size: not a number of bytes"),
        ("raftstorage://one:1/?consistency=none", "consistency: consistency must be"),
        ("raftstorage://one:1/?wait", "bad query field"),
        ("raftstorage+embedded://", "no directory"),
        ("raftstorage+embedded:here", "the URI must start with"),
    ],
)
def test_invalid_uris_are_rejected(text: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        zodburi.resolve_uri(text)


def test_zeo_uri_arguments_are_accepted(caplog: pytest.LogCaptureFixture, nobody: str) -> None:
    factory, arguments = zodburi.resolve_uri(
        f"raftstorage://{nobody}/?storage=main&var=x&wait=0&client_label=app&wait_timeout=100ms&database_name=x"
    )
    storage = factory()
    storage.close()
    assert (storage.getName(), arguments["database_name"]) == ("app", "x")
    assert "app: ignoring keys that have no effect: var (use cache-path for a persistent cache)" in caplog.messages
    with pytest.raises(ValueError, match="server_sync: not a valid boolean"):
        zodburi.resolve_uri("raftstorage://one:1/?server_sync=perhaps")


@pytest.mark.integration
def test_demostorage_keeps_changes_in_this_process(tmp_path: Path) -> None:
    db_address = f"raftstorage+embedded://{tmp_path}/one"
    for argument, seen in (("?demostorage=1&debug=1", []), ("?demostorage=0", ["x"]), ("", ["x"])):
        db = ZODB.DB(zodburi.resolve_uri(db_address + argument)[0]())
        with db.transaction() as connection:
            connection.root()["x"] = 1
        db.close()
        with ZODB.DB(ClientStorage(f"embedded:{tmp_path}/one")).transaction() as connection:
            assert list(connection.root()) == seen
        connection.db().close()


def test_an_unknown_argument_is_named() -> None:
    with pytest.raises(zodburi.UnknownDatabaseKeywords, match="colour"):
        zodburi.resolve_uri("raftstorage://one:1/?colour=red")


@pytest.mark.integration
def test_the_storage_can_be_the_base_of_a_demo_uri(tmp_path: Path) -> None:
    ZODB.DB(ClientStorage(f"embedded:{tmp_path}/one")).close()
    factory, arguments = zodburi.resolve_uri(
        f"demo:(raftstorage+embedded://{tmp_path}/one?read_only=1)/(memory://changes)#database_name=demo"
    )
    assert arguments["database_name"] == "demo"
    db = ZODB.DB(factory())
    with db.transaction() as connection:
        connection.root()["x"] = 1
    assert db.storage.base.isReadOnly()
    db.close()


def test_an_unreachable_cluster_raises_client_disconnected(nobody: str) -> None:
    open_storage, _ = uri.resolve_cluster(f"raftstorage://{nobody}/?wait_timeout=0.2")
    with pytest.raises(ClientDisconnected, match="no node could be reached"):
        open_storage()
    open_storage, _ = uri.resolve_cluster(f"raftstorage://{nobody}/?wait=no&wait_timeout=0.2")
    storage = open_storage()
    with pytest.raises(ClientDisconnected, match="no node could be reached"):
        storage.lastTransaction()
    storage.close()


@pytest.mark.integration
def test_open_accepts_options_together_with_a_uri(tmp_path: Path) -> None:
    """`open` accepts the same options with a URI as with addresses. Options in the URI take precedence."""
    uri = f"raftstorage+embedded://{tmp_path}/one?name=site"
    with open_database(uri, blob_dir=tmp_path / "blobs", name="other") as db:
        assert db.storage.getName() == "site"
        with db.transaction() as connection:
            connection.root["picture"] = Blob(b"here")
    assert (tmp_path / "blobs").is_dir()


def test_a_tilde_is_the_home_directory_in_every_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    paths = [name for name, option in STORAGE_OPTIONS.items() if option.parse and option.is_valid(tmp_path)]
    assert "blob_dir" in paths
    query = "&".join(f"{name}=~/{name}" for name in (*paths, "name"))
    options = uri.parse_storage_uri(f"raftstorage://one:1?{query}")[1]
    assert options == {name: str(tmp_path / name) for name in paths} | {"name": "~/name"}


@pytest.mark.integration
def test_a_tilde_is_the_home_directory_in_an_embedded_uri(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    zodburi.resolve_uri("raftstorage+embedded://~/data?blob_dir=~/blobs")[0]().close()
    assert {each.name for each in tmp_path.iterdir()} == {"data", "blobs"}


def test_a_tilde_is_the_home_directory_for_a_command(tmp_path: Path) -> None:
    with mock.patch.dict(os.environ, HOME=str(tmp_path)):
        apply_uri("raftstorage://one:1?tls=~/tls&token_file=~/token")
        assert os.environ["RAFTSTORAGE_TLS"] == f"{tmp_path}/tls"
        assert os.environ[TOKEN_VARIABLE] == f"{tmp_path}/token"
