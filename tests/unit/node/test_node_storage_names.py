"""Configurations and clients from before named databases, on a node that gets its first named database."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import raftstorage.client
import ZODB
from raftstorage.client import AccessDenied, ClientStorage, NoSuchDatabase
from raftstorage.client.cluster.catalog import CatalogRefused
from raftstorage.client.cluster.streams import replicas
from raftstorage.ops.cli import app
from raftstorage.proto import admin_pb2
from raftstorage.proto import storage_pb2 as pb
from typer.testing import CliRunner

from tests.support.in_process import SECONDS, Nodes, start_nodes
from tests.unit.node.databases import Hosting, read, write

pytestmark = pytest.mark.integration


@pytest.fixture
def hosting(nodes: Nodes) -> Iterator[Hosting]:
    with Hosting(nodes) as hosting:
        yield hosting


@pytest.fixture
def old_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    """PROTOCOL-1: a mock that makes all clients let their name fall back, as ZConfig's `storage NAME` did."""
    hello = replicas.Replicas.hello

    def allow_fallback(self: replicas.Replicas) -> pb.Hello:
        message = hello(self)
        message.allows_fallback = True
        return message

    monkeypatch.setattr(replicas.Replicas, "hello", allow_fallback)


def configured(hosting: Hosting, name: str, **options: bool) -> ZODB.DB:
    return hosting.database(storage=name, **options)


def run(*argv: str, status: int = 0) -> str:
    """Run a command, check its exit status, and return its output."""
    done = CliRunner().invoke(app, argv, catch_exceptions=False)
    assert done.exit_code == status, done.output
    return done.output


def test_a_name_never_opens_the_default_database_until_that_has_the_name(hosting: Hosting) -> None:
    write(hosting.database(), kept=True)
    uri = f"raftstorage://{hosting.addresses}?storage=shop"
    with pytest.raises(NoSuchDatabase, match="database rename 1"):
        raftstorage.client.open(uri)
    assert "database rename 1" in run("log", uri, status=1)
    hosting.catalog.rename("1", "shop")
    with raftstorage.client.open(uri) as db:
        assert db.run(lambda connection: connection.root()["kept"])
    with pytest.raises(NoSuchDatabase):
        configured(hosting, "blog", read_only=True)


@pytest.mark.usefixtures("old_clients")
def test_an_ignored_name_keeps_working_and_can_become_real(hosting: Hosting) -> None:
    main = configured(hosting, "main")
    write(main, kept=True)
    assert read(hosting.database()) == read(configured(hosting, "1")) == {"kept": True}
    assert hosting.admin().Status(admin_pb2.StatusRequest(), timeout=SECONDS).fallback_names == ["main"]

    with pytest.raises(CatalogRefused, match="raftstorage database rename 1 main"):
        hosting.catalog.create(["shop"])
    hosting.catalog.rename("1", "main")
    assert not hosting.catalog.create(["shop"]).warnings
    write(main, later=True)
    assert read(hosting.database("main")) == read(hosting.database()) == {"kept": True, "later": True}
    assert not hosting.admin().Status(admin_pb2.StatusRequest(), timeout=SECONDS).fallback_names


@pytest.mark.usefixtures("old_clients")
def test_the_default_database_does_not_lose_its_second_name_unnoticed(hosting: Hosting) -> None:
    assert not hosting.catalog.rename("1", "main").warnings
    with closing(configured(hosting, "site")), pytest.raises(CatalogRefused, match="Change those clients"):
        hosting.catalog.create(["shop"])  # the advice to rename would break the clients of `main`
    hosting.catalog.create(["site"])
    configured(hosting, "main")
    hosting.database()
    assert not hosting.catalog.rename("1", "main").warnings
    lost_name, disconnected = hosting.catalog.rename("1", "other", dry_run=True).warnings
    assert "loses the name 'main'" in lost_name
    assert disconnected == "1 client of 'main' will be disconnected"


@pytest.mark.usefixtures("old_clients")
def test_two_writers_cannot_share_the_default_database_under_different_names(hosting: Hosting) -> None:
    write(configured(hosting, "shop"), owner="shop")
    with pytest.raises(AccessDenied, match=r"the same database as the storage 'shop'.*database rename 1"):
        configured(hosting, "blog")
    assert read(configured(hosting, "shop")) == read(configured(hosting, "blog", read_only=True))


@pytest.mark.usefixtures("old_clients")
def test_a_client_does_not_stay_on_the_default_database_when_its_name_is_created(hosting: Hosting) -> None:
    early = configured(hosting, "shop")
    (warning,) = hosting.catalog.create(["shop"]).warnings
    assert "have used the default database as 'shop'" in warning
    assert hosting.catalog.list().databases[0].clients == 0
    again = hosting.handshake(database="shop", allows_fallback=True, cluster_id=early.storage.cluster.cluster_id)
    assert again.failure.reason == pb.WRONG_CLUSTER


@pytest.mark.usefixtures("old_clients")
def test_no_name_falls_back_after_the_first_creation(hosting: Hosting) -> None:
    hosting.catalog.create(["shop"])
    hosting.catalog.drop("shop")
    for name in ("shop", "main", "x" * 63):
        with pytest.raises(NoSuchDatabase) as caught:
            configured(hosting, name, read_only=True)
        assert len(str(caught.value)) < 400
    assert "'shop'" in run("log", f"raftstorage://{hosting.addresses}?storage=shop", status=1)


def test_an_embedded_directory_opens_only_its_default_database(tmp_path: Path) -> None:
    with start_nodes(tmp_path, 1) as nodes, Hosting(nodes) as hosting:
        write(hosting.database(), default=True)
        hosting.catalog.create(["shop"])
    directory = tmp_path / "node-1"
    with pytest.raises(ValueError, match="raftstorage serve"):
        ClientStorage(f"embedded:{directory}", storage="shop")
    with closing(ZODB.DB(ClientStorage(f"embedded:{directory}"))) as db:
        assert read(db) == {"default": True}
    uri = f"raftstorage+embedded://{tmp_path}/new?storage=main"
    with pytest.raises(ValueError, match="remove the `storage` key"):
        raftstorage.client.open(uri)
    run("log", uri, status=2)
    assert not (tmp_path / "new").exists()
