"""A cluster with --await-restore lets clients in only after `restore --initial`, and is restored only once."""

from __future__ import annotations

from pathlib import Path

import pytest
from raftstorage.client import ClientDisconnected
from raftstorage.ops.commands.restore import begin_initial_restore
from raftstorage.proto import storage_pb2 as pb

from tests.support.ledger import run
from tests.unit.node.databases import Hosting, read, start_nodes, write

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def backup(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("initial")
    with start_nodes(directory, 1) as nodes, Hosting(nodes) as hosting:
        hosting.catalog.create(["shop"])
        write(hosting.database("shop"), state="saved")
        run("backup", directory / "backup", "--from", nodes.addresses, "--all")
    return directory / "backup"


def test_clients_wait_for_the_restore_which_runs_once(backup: Path, tmp_path: Path) -> None:
    with start_nodes(tmp_path, 1, await_restore=True) as nodes, Hosting(nodes) as hosting:

        def list_admitted() -> list[str]:
            names = ("application", "backup", "restore")
            return [name for name in names if hosting.handshake(name=name, database="1").HasField("welcome")]

        def restart() -> None:
            nodes.stop(1)
            nodes.start(1)

        restore = ("restore", backup, "--initial", "--to", nodes.addresses)
        assert list_admitted() == []
        with pytest.raises(ClientDisconnected, match="until it has been restored"):
            hosting.storage(wait_timeout=1)

        # An attempt that restores everything, but ends before it has recorded that.
        assert begin_initial_restore(hosting.catalog)
        run("restore", backup, "--all", "--to", nodes.addresses)
        restart()
        assert list_admitted() == ["restore"]
        report = run("status", nodes.addresses, status=1)
        assert report.startswith("unavailable") and "until it has been restored" in report
        assert "no backup" not in report

        assert "database shop" in run(*restore)
        assert list_admitted() == ["application", "backup", "restore"]
        assert run("status", nodes.addresses).startswith("healthy")
        shop = hosting.database("shop")
        assert read(shop) == {"state": "saved"}
        write(shop, state="changed")
        restart()
        assert "already been restored" in run(*restore)
        assert hosting.catalog.advance_initial_restore(pb.RESTORE_STARTED).initial_restore == pb.RESTORE_COMPLETE
        assert read(shop) == {"state": "changed"}


def test_the_option_has_no_effect_on_a_cluster_with_other_data(backup: Path, tmp_path: Path) -> None:
    with start_nodes(tmp_path, 1) as nodes, Hosting(nodes) as hosting:
        restore = ("restore", backup, "--initial", "--to", nodes.addresses)
        assert "do not have --await-restore" in run(*restore, status=1)
        write(db := hosting.database(), state="own")
        nodes.stop(1)
        nodes.start(1, await_restore=True)
        assert "has other data" in run(*restore, status=1)
        write(db, state="still writable")
        assert len(hosting.catalog.list().databases) == 1


@pytest.mark.parametrize("has_data", [False, True])
def test_the_charts_restore_creates_empty_databases(tmp_path: Path, has_data: bool) -> None:
    with start_nodes(tmp_path / "old", 1) as nodes, Hosting(nodes) as hosting:
        hosting.catalog.create(["empty", "shop"])
        if has_data:
            write(hosting.database("shop"), state="saved")
        run("backup", tmp_path / "backup", "--from", nodes.addresses, "--all")
    with start_nodes(tmp_path / "new", 1, await_restore=True) as nodes, Hosting(nodes) as hosting:
        options = [] if has_data else ["--allow-empty"]
        run("restore", tmp_path / "backup", "--initial", "--to", nodes.addresses, *options)
        assert read(hosting.database("empty")) == {}
        assert read(hosting.database("shop")) == ({"state": "saved"} if has_data else {})
