"""Offloading from end to end: the `blobs` commands against in-process nodes, with a directory as the store."""

from __future__ import annotations

import json
import math
import os
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from raftstorage.client import BlobDamaged, ClientDisconnected, StorageBusy
from raftstorage.client.cluster import Call
from raftstorage.node.service import offloading
from raftstorage.node.service.reads import blob_store_reader
from raftstorage.ops.connect.clusters import open_cluster
from raftstorage.ops.connect.storages import ClusterConnections
from raftstorage.ops.offloading.cluster import Epoch, OffloadClient
from raftstorage.ops.offloading.errors import NodeCannotRead, OffloadError
from raftstorage.ops.offloading.offloader import Offloader, Settings
from raftstorage.ops.offloading.ownership import Ownership
from raftstorage.ops.sites.promote import new_takeover_id, switch_over
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.offloading import owner_key
from raftstorage.proto.settings.upkeep import TRUSTED_TIME_VARIABLE
from raftstorage.proto.stores.directory import DirectoryStore
from raftstorage.proto.stores.interface import Refused, StoreError, Unavailable
from raftstorage.proto.transport.tls import TLS_VARIABLE, client_access
from ZODB.POSException import StorageError

from tests.support.certificates import Authority
from tests.support.in_process import SECONDS, start_nodes
from tests.support.offloading import Site, run
from tests.unit.node.databases import Hosting, write

pytestmark = pytest.mark.integration

LARGE, MEDIUM, SMALL = os.urandom(1_300_000), os.urandom(70_000), b"small"


@pytest.fixture
def hosting(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Hosting]:
    count = getattr(request, "param", 1)
    with start_nodes(tmp_path, count, blob_store=str(tmp_path / "store")) as nodes, Hosting(nodes) as hosting:
        yield hosting


@pytest.fixture
def site(hosting: Hosting, tmp_path: Path) -> Site:
    site = Site(hosting.addresses, tmp_path)
    site.write(large=LARGE, medium=MEDIUM, small=SMALL)
    return site


@pytest.mark.parametrize("hosting", [3], indirect=True)
def test_offloaded_blobs_are_read_undone_exported_and_backed_up(
    site: Site, hosting: Hosting, tmp_path: Path
) -> None:
    assert (
        "would offload 2 blobs" in site.blobs("offload", "--after", "0", "--dry-run") and not site.store.exists()
    )
    assert "offloaded 0 blobs" in site.blobs("offload")
    hosting.nodes.stop(3)
    hosting.nodes.start(3, blob_store=str(tmp_path / "elsewhere"))
    assert "elsewhere" in site.blobs("offload", "--dry-run", status=1)
    assert "elsewhere" in site.blobs("offload", "--after", "0", status=1) and not site.objects()
    hosting.nodes.stop(3)
    assert site.offload()["bytes"] == len(LARGE) + len(MEDIUM)  # a node that is down does not stop the offloader
    hosting.nodes.start(3, blob_store=str(site.store))
    assert [path.read_bytes() for path in site.objects()] == [MEDIUM, LARGE]
    assert [site.read(key) for key in ("large", "medium", "small")] == [LARGE, MEDIUM, SMALL]
    assert (site.offload()["blobs"], site.offload("--min-size", "1")["blobs"]) == (0, 1)
    site.write(large=b"replaced")
    with site.open() as db, db.transaction() as connection:
        db.undo(db.undoLog(0, 1)[0]["id"], connection.transaction_manager.get())
    assert site.read("large") == LARGE
    run("export", tmp_path / "Data.fs", "--blob-dir", tmp_path / "exported", "--cluster", site.addresses)
    exported = {path.read_bytes() for path in (tmp_path / "exported").rglob("*.blob")}
    assert exported == {LARGE, MEDIUM, SMALL, b"replaced"}
    assert "primary data" in run("backup", site.store, "--cluster", site.addresses, status=2)
    run("backup", tmp_path / "backup", "--cluster", site.addresses)
    assert "the restore needs about 1." in run("restore", tmp_path / "backup", "--dir", tmp_path / "restored")
    assert Site(f"embedded:{tmp_path}/restored", tmp_path).read("large") == LARGE
    run("verify", site.addresses)
    assert "in 3 blobs offloaded" in run("status", site.addresses)
    registry = hosting.nodes.nodes[1].metrics.registry
    assert registry.get_sample_value("raftstorage_tier_bytes") == len(LARGE + MEDIUM + SMALL)


def test_objects_are_deleted_only_after_two_sweeps_and_the_grace_period(site: Site, hosting: Hosting) -> None:
    hosting.catalog.create(["shop", "blog"])
    site.write("shop", large=LARGE[::-1])
    site.write("blog", large=LARGE[1:])
    assert site.offload()["blobs"] == 4 and site.read("large", "shop") == LARGE[::-1]
    assert "serves all databases" in run(
        "blobs", "offload", site.store, "--cluster", f"{site.addresses}/shop", status=2
    )
    (foreign := site.objects()[0].with_name("notes.txt")).write_text("not ours")
    hosting.catalog.drop("blog", force=True)
    hosting.catalog.rename("shop", "store")
    site.write(medium=b"replaced")
    run("pack", site.addresses, "--days", "0")
    assert site.offload("--grace", "0")["sweep"] | {"pending_bytes": 0} == {
        "objects": 4, "pending": 2, "pending_bytes": 0, "deleted": 0, "deleted_bytes": 0,
        "undeletable": 0, "error": "",
    }  # fmt: skip
    assert site.offload("--grace", "1h")["sweep"]["deleted"] == 0
    site.age_sweeps(by_store=3601)
    assert site.offload("--grace", "1h")["sweep"]["deleted"] == 0, "only the store's clock has jumped"
    site.age_sweeps(by_store=-3601, by_leader=3601)
    assert site.offload("--grace", "1h")["sweep"]["deleted"] == 0, "only the leader's clock has jumped"
    site.age_sweeps(by_store=7202, by_leader=3601)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(TRUSTED_TIME_VARIABLE, "0")
        assert not site.offload("--grace", "1h", "--dry-run")["would_delete"], "the node trusts neither clock"
    before = site.files()
    doomed = site.offload("--grace", "1h", "--dry-run")["would_delete"]
    assert len(doomed) == 2 and site.files() == before
    assert site.offload("--grace", "1h")["sweep"]["deleted"] == 2
    assert {path for path in before if "blobs" in path.parts} - set(site.files()) == {
        site.store / key for key in doomed
    }
    assert foreign.exists() and not list(site.store.glob("sweeps/*"))
    assert (site.read("large"), site.read("large", "store")) == (LARGE, LARGE[::-1])


@pytest.mark.parametrize("error", [Refused("it is locked"), Unavailable("internal error")], ids=str)
def test_an_undeletable_object_does_not_stop_a_sweep(
    site: Site, monkeypatch: pytest.MonkeyPatch, error: StoreError
) -> None:
    site.offload()
    site.write(large=b"", medium=b"")
    run("pack", site.addresses, "--days", "0")
    site.offload()
    site.age_sweeps(by_store=3601, by_leader=3601)
    first, remove = min(site.objects()), DirectoryStore.remove

    def remove_all_but_first(store: DirectoryStore, name: str) -> None:
        if site.store / name == first:
            raise error
        remove(store, name)

    with monkeypatch.context() as patch:
        patch.setattr(DirectoryStore, "remove", remove_all_but_first)
        assert str(error) in site.blobs("offload", "--grace", "1h", status=1)
    assert site.objects() == [first] and str(error) in run("status", site.addresses)
    assert site.offload("--grace", "1h")["sweep"]["deleted"] == 1, "the grace period does not start again"
    os.utime(first.parent, (0, 0))
    site.offload()
    assert not first.parent.exists(), "the empty directory of an epoch is removed"


def test_lost_objects_stay_reported_when_the_offloader_restarts(site: Site, monkeypatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(Offloader, "_sweep", lambda *_: None)  # a mock that leaves the first sweep due
        site.offload()
    lost = site.objects()[0]
    lost.rename(saved := site.directory / "saved")
    with open_cluster(site.addresses, "blobs offload", SECONDS, read_only=False) as cluster:

        def restart() -> tuple[bool, str]:
            offloader = Offloader(cluster, None, DirectoryStore(site.store), Settings(after_seconds=0))
            first, second = offloader._run_due_work(), offloader._run_due_work()
            assert second.sweep is None
            return first.sweep is not None, OffloadClient(cluster).query().state.problem

        for _ in range(2):
            assert "1 offloaded blob cannot be read" in restart()[1]
        saved.rename(lost)
        assert [restart(), restart()] == [(True, ""), (False, "")]


def test_a_full_store_is_swept(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.offload()
    site.write(large=LARGE[::-1])
    run("pack", site.addresses, "--days", "0")
    open_writer = DirectoryStore.open_writer

    def hold_two_blobs(store: DirectoryStore, name: str, size_hint: int) -> Any:
        if name.startswith("blobs/") and len(site.objects()) >= 2:
            raise Unavailable("no space left")
        return open_writer(store, name, size_hint)

    monkeypatch.setattr(DirectoryStore, "open_writer", hold_two_blobs)
    assert "no space left" in site.blobs("offload", "--after", "0", status=1)
    site.age_sweeps(by_store=3601, by_leader=3601)
    result = site.offload("--grace", "1h")
    assert (result["sweep"]["deleted"], result["blobs"]) == (1, 1)


def test_missing_and_corrupt_objects_are_found_and_repaired(site: Site, tmp_path: Path) -> None:
    site.offload()
    run("backup", tmp_path / "backup", "--cluster", site.addresses)
    site.write(later=MEDIUM[::-1] + b"!")
    site.offload()
    medium, later, large = site.objects()
    medium.unlink()
    large.write_bytes(LARGE[::-1])
    with pytest.raises(StorageError, match=f"{medium.name} is missing"):
        site.read("medium")
    with pytest.raises(BlobDamaged):
        site.read("large")
    assert "1 cannot be read" in site.blobs("verify", status=1)
    assert "2 cannot be read" in site.blobs("verify", "--read", status=1)
    repair = "repair", "--read", "--backup", tmp_path / "backup"
    assert "would repair 2 objects" in site.blobs(*repair, "--dry-run") and not medium.exists()
    later.write_bytes(b"short")
    assert "repaired 2 objects; another backup is needed for 1 object" in site.blobs(*repair, status=1)
    assert (site.read("medium"), site.read("large")) == (MEDIUM, LARGE)
    shutil.rmtree(site.store)
    assert "is not this cluster's blob store" in site.blobs("offload", status=1)
    assert "is not this cluster's blob store yet" in site.blobs(*repair, status=1)
    assert "--allow-missing" in site.blobs("adopt", "--yes", status=1)
    site.blobs("adopt", "--yes", "--allow-missing")
    result = json.loads(site.blobs("offload", "--json", status=1))
    assert result["sweep"]["pending"] == 0 and site.read("large") == LARGE
    assert later.name in result["problems"][0] and "1 offloaded blob cannot" in run("status", site.addresses)


def test_a_hung_store_stops_only_reads_of_offloaded_blobs(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.offload()
    site.write(medium=b"replaced")
    recovered, read = threading.Event(), DirectoryStore.read
    with monkeypatch.context() as patch, site.open() as db:
        patch.setattr(blob_store_reader, "READ_TIMEOUT_SECONDS", 0.01)
        patch.setattr(DirectoryStore, "read", lambda *arguments: recovered.wait() and read(*arguments))
        try:
            for seconds in (0.3, 3.0, 30.0):  # on a loaded machine, the first response can take longer
                with pytest.raises(ClientDisconnected) as caught:
                    site.read("large", wait_timeout=seconds)
                if isinstance(caught.value, StorageBusy):
                    break
            assert isinstance(caught.value, StorageBusy) and f"blob store {site.store} cannot be read" in str(
                caught.value
            )
            write(db, counter=1)
            assert site.read("small") == SMALL
            with db.transaction() as connection:  # an undo needs no bytes of the blob that it brings back
                db.undo(db.undoLog(0, 2)[1]["id"], connection.transaction_manager.get())
        finally:
            recovered.set()
    assert (site.read("large"), site.read("medium")) == (LARGE, MEDIUM)


def test_read_errors_do_not_show_the_location_to_a_tenant(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    authority, roles = Authority(), ("peer", "operator", "reader/shop")
    node, operator, tenant = (authority.issue(tmp_path / role.replace("/", "-"), role) for role in roles)
    monkeypatch.setenv(TLS_VARIABLE, str(operator))
    with (
        start_nodes(tmp_path, 1, tls=node, blob_store=str(tmp_path / "store")) as nodes,
        Hosting(nodes, client_access(operator)) as hosting,
    ):
        hosting.catalog.create(["shop"])
        site = Site(hosting.addresses, tmp_path)
        site.options["tls"] = operator
        site.write("shop", medium=MEDIUM)
        site.offload()
        (path,) = site.objects()
        oid, serial = map(bytes.fromhex, path.name.split("-"))
        call = Call("load_blob", pb.LoadBlob(oid=oid, serial=serial))
        clients = [hosting.storage("shop", tls=tls).cluster for tls in (operator, tenant)]
        for damage in (path.unlink, lambda: path.symlink_to(path), lambda: shutil.rmtree(site.store)):
            damage()
            full, scoped = (each.post(site.addresses, call).wait(SECONDS).failure for each in clients)
            assert str(site.store) in full.message and full.reason == scoped.reason
            assert "the cluster's blob store" in scoped.message and "/" not in scoped.message


def test_only_the_owner_uses_a_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    original, copy, stranger = (Site(f"embedded:{tmp_path / name}", tmp_path) for name in ("a", "b", "c"))
    for site in (original, stranger):
        site.write(large=LARGE)
    assert "other files" in run("blobs", "offload", tmp_path, "--cluster", original.addresses, status=1)
    preview = original.blobs("offload", "--after", "0", "--dry-run", status=1)
    assert "would offload 1 blob (" in preview and "this node has no blob store" in preview
    monkeypatch.setenv("RAFTSTORAGE_BLOB_STORE", str(original.store))
    original.offload()
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    before = original.files()
    for command in ("offload", "adopt"):
        assert "belongs to another cluster" in stranger.blobs(command, status=1)
    assert "restored or recovered" in copy.blobs("offload", status=1)
    assert "has 1 of this cluster's 1 blob," in copy.blobs("adopt", "--dry-run")
    assert "nothing was changed" in copy.blobs("adopt", status=1, answer="n\n") and original.files() == before
    copy.blobs("adopt", answer="y\n")
    copy.offload()
    assert "previous owner is alive" in original.blobs("offload", status=1)
    assert "is halted" in copy.blobs("offload", status=1) and "halted" in run("status", copy.addresses)
    original.blobs("adopt", "--yes")
    original.offload()
    monkeypatch.delenv("RAFTSTORAGE_BLOB_STORE")
    assert original.read("large", blob_store=original.store) == LARGE


def test_uploads_wait_briefly_for_a_full_follower_while_an_offloader_runs(
    site: Site, hosting: Hosting, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosting.nodes.nodes[1]._peers.disk_full_peers.add(2)  # mocks the report of a follower
    site.write(first=SMALL)
    assert json.loads(site.blobs("offload", "--after", "1d", "--json"))["blobs"] == 2
    rejected, reject = threading.Event(), offloading.OffloadHandlers.reject_chunk

    def end_pacing_after_rejection(*arguments: Any) -> bool:
        if is_rejected := reject(*arguments):
            rejected.set()
            monkeypatch.setattr(offloading, "MAX_PACING_SECONDS", 0.0)
        return is_rejected

    monkeypatch.setattr(offloading, "MAX_PACING_SECONDS", math.inf)
    monkeypatch.setattr(offloading.OffloadHandlers, "reject_chunk", end_pacing_after_rejection)
    site.write(second=SMALL)
    assert rejected.is_set() and site.read("second") == SMALL


def test_nothing_is_marked_if_the_directory_is_unmounted_during_a_pass(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    report = OffloadClient.report

    def unmount_afterwards(*arguments: Any, **options: Any) -> None:
        monkeypatch.setattr(OffloadClient, "report", report)
        report(*arguments, **options)  # the report of the sweep, which the pass follows
        site.store.rename(site.directory / "unmounted")

    monkeypatch.setattr(OffloadClient, "report", unmount_afterwards)
    assert "was unmounted" in site.blobs("offload", "--after", "0", status=1)
    shutil.rmtree(site.store)
    assert site.read("large") == LARGE


def test_only_an_operator_may_send_the_offloaders_requests(site: Site) -> None:
    with (
        open_cluster(site.addresses, "reader", 60.0) as cluster,
        pytest.raises(OffloadError, match="role operator"),
    ):
        OffloadClient(cluster).begin(1, "store")


def test_an_offloader_cannot_use_a_location_that_the_nodes_have_left(site: Site, tmp_path: Path) -> None:
    site.offload()
    shutil.copytree(site.store, tmp_path / "old")
    with open_cluster(site.addresses, "offloaders", 60.0, read_only=False) as connection:
        cluster = OffloadClient(connection)
        epoch = Ownership(cluster, DirectoryStore(tmp_path / "old")).begin_epoch()
        Ownership(cluster, DirectoryStore(site.store)).check()  # the last check of the fenced offloader
        with pytest.raises(NodeCannotRead, match="is not the offloader's store"):
            cluster.require_readers(epoch)
    site.offload()


def test_an_offloader_skips_an_epoch_that_a_fenced_offloader_has_completed(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    begin = OffloadClient.begin

    def check_afterwards(cluster: OffloadClient, *arguments: Any) -> Epoch:
        monkeypatch.setattr(OffloadClient, "begin", begin)
        epoch = begin(cluster, *arguments)
        Ownership(cluster, DirectoryStore(site.store)).check()
        return epoch

    monkeypatch.setattr(OffloadClient, "begin", check_afterwards)
    assert site.offload()["blobs"] == 2


def test_epochs_begun_in_another_location_leave_no_gap_for_a_clone(
    site: Site, hosting: Hosting, tmp_path: Path
) -> None:
    site.offload()
    shutil.copytree(site.store, tmp_path / "old")
    for _ in range(3):
        assert "not the offloader's" in run(
            "blobs", "offload", tmp_path / "old", "--cluster", site.addresses, status=1
        )
    site.offload()
    assert sorted(int(path.name) for path in site.store.glob("epochs/*")) == [1, 2, 3, 4, 5]
    registry = hosting.nodes.nodes[1].metrics.registry
    assert registry.get_sample_value("raftstorage_tier_reads_total", {"result": "missing"}) == 0


def test_an_object_whose_reads_fail_is_found_and_repaired(site: Site, tmp_path: Path) -> None:
    site.offload()
    run("backup", tmp_path / "backup", "--cluster", site.addresses)
    medium, large = site.objects()
    large.write_bytes(LARGE[::-1])
    for path in (medium, owner := site.store / owner_key(1)):
        path.rename(tmp_path / path.name)
        path.symlink_to(path)  # every read fails with ELOOP, which stands in for EIO
    assert owner.name in site.blobs("verify", "--read", status=1), "an outage is not a defect of every object"
    (tmp_path / owner.name).replace(owner)
    assert "2 cannot be read" in site.blobs("verify", "--read", status=1)
    assert "repaired 2 objects" in site.blobs("repair", "--read", "--backup", tmp_path / "backup")
    assert (site.read("medium"), site.read("large")) == (MEDIUM, LARGE)


@pytest.mark.parametrize("how", ["switchover", "restore"])
def test_repair_finds_a_database_whose_id_has_changed(hosting: Hosting, tmp_path: Path, how: str) -> None:
    site, backup = Site(hosting.addresses, tmp_path), tmp_path / "backup"
    old, new = f"{site.addresses}/old", f"{site.addresses}/new"
    hosting.catalog.create("old")
    site.write("old", medium=MEDIUM)
    run("backup", backup, "--cluster", site.addresses, "--all")
    hosting.catalog.create("new")
    if how == "restore":
        run("restore", backup, "--storage", "old", "--cluster", new)
    else:
        with ClusterConnections("test", SECONDS, SECONDS) as clusters:
            switch_over(clusters.open_cluster(old), clusters.open_cluster(new), old, new_takeover_id())
    hosting.catalog.drop("old", force=True)
    site.offload()
    site.objects()[0].unlink()
    assert "repaired 1 object" in site.blobs("repair", "--backup", backup)
    assert site.read("medium", "new") == MEDIUM


def test_a_mistyped_first_location_can_be_replaced(
    site: Site, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    site.blobs("offload", "--dry-run")
    assert "Offloading will fail" not in caplog.text and "cannot be read" not in caplog.text
    run("blobs", "offload", tmp_path / "typo", "--cluster", site.addresses, "--dry-run")
    assert f"reads blobs from {site.store}. Offloading will fail" in caplog.text
    run("blobs", "offload", tmp_path / "typo", "--cluster", site.addresses, status=1)
    assert "to use the new location instead, run `raftstorage blobs adopt" in site.blobs("offload", status=1)
    site.blobs("adopt", "--yes")
    assert site.offload()["blobs"] == 2
