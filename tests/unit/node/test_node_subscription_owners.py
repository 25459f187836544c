"""Only its owner or a writer can move a subscription, for whose position packs wait."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, nullcontext
from pathlib import Path

import pytest
import raftstorage.client
import ZODB
from raftstorage.client import ClientStorage
from raftstorage.client.cluster import Cluster
from raftstorage.client.cluster.calls import admin
from raftstorage.ops.cli import app
from raftstorage.ops.sites.sources import ClusterSource
from raftstorage.proto.tids import Z64
from typer.testing import CliRunner

from tests.support.certificates import Authority
from tests.support.in_process import Nodes, start_nodes

pytestmark = pytest.mark.integration

ROLES = {"job": "reader", "developer": "reader", "app": "writer", "tenant": "reader/1", "node": "peer"}


class Site:
    """One node that also accepts plaintext, with a client for each name of ROLES, and for "plain"."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        authority = Authority()
        self.tls = {name: authority.issue(directory / name, role) for name, role in ROLES.items()}
        self.nodes: Nodes = stack.enter_context(start_nodes(directory, 1, tls=self.tls["node"], insecure=True))
        self.db = ZODB.DB(ClientStorage(self.nodes.addresses))
        stack.callback(self.db.close)
        self.clients: dict[str, Cluster] = {"plain": self.db.storage.cluster}
        for name, tls in self.tls.items():
            storage = ClientStorage(self.nodes.addresses, tls=tls, read_only=ROLES[name].startswith("reader"))
            stack.callback(storage.close)
            self.clients[name] = storage.cluster

    def list_positions(self) -> dict[str, bytes]:
        return {each.name: each.tid for each in admin.list_subscriptions(self.clients["node"])}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(tmp_path_factory.mktemp("owners"), stack)


@pytest.mark.parametrize(
    ("earlier", "allowed"),
    [
        ("job", "job app node plain"),
        ("node", "app node plain"),
        ("job app", "job app node plain"),
        ("plain", "job developer tenant app node plain"),
        ("plain job", "job app node plain"),
    ],
)
def test_who_advances_a_subscription(site: Site, earlier: str, allowed: str) -> None:
    last = site.db.lastTransaction()
    for caller, cluster in site.clients.items():
        name = os.urandom(4).hex()
        for each in earlier.split():
            admin.subscribe(site.clients[each], name, Z64)
        with nullcontext() if caller in allowed.split() else pytest.raises(admin.ForeignSubscription):
            admin.subscribe(cluster, name, last)
        assert site.list_positions()[name] == (last if caller in allowed.split() else Z64)


def test_a_backup_keeps_its_subscription_after_a_switchover(site: Site, tmp_path: Path) -> None:
    with ExitStack() as stack:
        old = Site(tmp_path, stack)
        admin.subscribe(old.clients["job"], "moved", Z64)
        admin.subscribe(old.clients["tenant"], "of a tenant", Z64)
        admin.move_subscriptions(old.clients["app"], site.clients["app"])
    admin.subscribe(site.clients["tenant"], "of a tenant", Z64)
    assert "moved" not in [each.name for each in admin.list_subscriptions(site.clients["tenant"])]
    with pytest.raises(admin.ForeignSubscription):
        admin.subscribe(site.clients["tenant"], "moved", site.db.lastTransaction())
    admin.subscribe(site.clients["job"], "moved", Z64)
    with pytest.raises(admin.ForeignSubscription):
        admin.subscribe(site.clients["developer"], "moved", Z64)


def test_a_renamed_secondary_site_continues(site: Site, caplog: pytest.LogCaptureFixture, monkeypatch) -> None:
    admin.subscribe(site.clients["job"], "site", Z64)
    monkeypatch.setattr(site.clients["developer"].invalidations, "sink", None)  # the source replaces it
    ClusterSource(site.clients["developer"]).report_progress("site", site.db.lastTransaction(), is_caught_up=True)
    assert "raftstorage unsubscribe site" in caplog.text


@pytest.mark.usefixtures("as_command")
def test_a_renamed_backup_saves_its_data_and_names_the_way_out(
    site: Site, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def run(caller: str, command: str) -> str:
        words = [command, str(tmp_path / "b"), f"--cluster={site.nodes.addresses}", f"--tls={site.tls[caller]}"]
        done = CliRunner().invoke(app, words)
        assert done.exit_code == 0, done.output
        return done.output

    run("job", "backup")
    with site.db.transaction() as connection:
        connection.root()["new"] = True
    assert "raftstorage unsubscribe" in run("developer", "backup") + caplog.text
    with raftstorage.client.open(f"backup:{tmp_path}/b") as backup, backup.connect() as connection:
        assert connection.root()["new"]
    run("app", "unsubscribe")
    run("developer", "backup")
    assert site.db.lastTransaction() in site.list_positions().values()
