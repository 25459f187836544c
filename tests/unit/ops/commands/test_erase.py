"""`raftstorage erase` against nodes in this process: what it erases, what stops it, and what it reports."""

import json
import os
import shutil
import threading
from contextlib import ExitStack, closing

import pytest
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.calls.blobs import upload
from raftstorage.node.engine import chunk_erasure
from raftstorage.node.engine.store.rocksdb import RocksStore
from raftstorage.node.replica import erasure
from raftstorage.node.service.admin import erasure as service
from raftstorage.ops.admin.erase import erase_cluster
from raftstorage.proto import storage_pb2 as pb
from ZODB.utils import z64

from tests.support.canaries import embed, find_canaries, new_canary
from tests.support.erasure_model import ModelDatabase, check_erased
from tests.support.offloading import run

pytestmark = pytest.mark.integration
THREE_NODES = pytest.mark.nodes(count=3)


@pytest.fixture
def open_model(tmp_path, rng):
    with ExitStack() as stack:

        def open_(location, **options):
            options = {"blob_dir": tmp_path / f"writer-{os.urandom(4).hex()}", **options}
            return stack.enter_context(closing(ModelDatabase(location, tmp_path, rng, **options)))

        yield open_


def fill(database):
    """Leave live data of every kind, between data that a pack is to remove."""
    database.add_every_kind()
    for key in database.add_every_kind():
        database.unlink(key)
    for key in database.add_every_kind():
        database.overwrite(key)
    return database


@pytest.fixture
def packed(nodes, open_model):
    database = fill(open_model(nodes.addresses))
    database.pack()
    return database


def erase(location, *options, status=0):
    return json.loads(run("erase", location, "--json", *options, status=status))


def list_errors(result):
    return [node["error"] for node in result["nodes"] if node["error"]]


def list_untouched_nodes(nodes):
    """An erasure begins by dropping the log."""
    return [number for number, node in nodes.nodes.items() if node.driver.first_index == 1]


def after_rewriting(monkeypatch, action):
    """Call `action` on the nodes' loop with the components of each node that has rewritten its files."""
    rewrite = erasure.Eraser.rewrite

    async def rewrite_and_act(self):
        await rewrite(self)
        action(self._parts)

    monkeypatch.setattr(erasure.Eraser, "rewrite", rewrite_and_act)


class Observer:
    """Calls `on_start` when a run holds all members."""

    def __init__(self, on_start):
        self.on_start = on_start

    def on_progress(self, node, report): ...
    def on_idle(self, node): ...


def erase_after(nodes, action, timeout=30):
    return erase_cluster(nodes.addresses.split(","), timeout, Observer(lambda result: action()))


def damage_live_chunk(directory, database):
    blobs = [item.revisions[-1].data for item in database.items.values() if item.is_blob]
    needle = max(blobs, key=len)[:64]
    (path,) = [path for path in directory.rglob("*.kept") if needle in path.read_bytes()]
    with path.open("r+b") as file:
        file.seek(path.read_bytes().index(needle))
        file.write(b"damage")


# ---- what is erased


def test_a_single_node_loses_the_removed_bytes_and_nothing_else(nodes, packed):
    directory = nodes.options[1].directory
    assert packed.removed_canaries <= find_canaries(directory).keys()
    for _ in range(2):
        assert erase(nodes.addresses)["ok"]
        check_erased(directory, packed.removed_canaries, packed.live_canaries)
    nodes.stop(1)
    nodes.start(1)
    packed.check_revisions()


def test_history_and_garbage_stay_without_a_pack(nodes, open_model):
    database = fill(open_model(nodes.addresses))
    erase(nodes.addresses)
    database.check_revisions()
    assert database.db.storage.lastPack() in (None, z64, b"")


def test_an_unfinished_upload_survives(nodes, packed, rng):
    class EraseDuringCommit:
        """A data manager that votes after the storage has uploaded the blob."""

        def sortKey(self):
            return "\uffff"

        def tpc_vote(self, transaction):
            reports.append(erase(nodes.addresses))

        abort = tpc_begin = commit = tpc_finish = tpc_abort = lambda self, transaction: None

    reports, data = [], rng.randbytes(3 << 20)
    key = next(key for key, item in packed.items.items() if item.is_blob)
    with packed.db.transaction() as connection:
        with connection.root()[key].open("w") as file:
            file.write(data)
        connection.transaction_manager.get().join(EraseDuringCommit())
    packed._record(key, data, set())
    packed.check_revisions()
    assert [copy["kind"] for copy in reports[0]["untouched"]] == ["upload"]


def test_an_upload_that_is_discarded_after_the_rewriting_is_still_named(nodes, monkeypatch, rng, tmp_path):
    canary = new_canary(rng)
    (path := tmp_path / "blob").write_bytes(embed(canary, 200_000, rng))
    with closing(ClientStorage(nodes.addresses)) as storage, path.open("rb") as file:
        upload(storage.cluster, file.fileno(), durable=True)
        expire = pb.Command(expire_uploads=pb.ExpireUploadsCommand(stamp=1 << 62)).SerializeToString()
        after_rewriting(monkeypatch, lambda parts: parts.driver.propose_many([expire]))
        result = erase(nodes.addresses)
    assert not nodes.nodes[1].driver.databases.default.blobs.upload_bytes
    assert [copy["kind"] for copy in result["untouched"]] == ["upload"]


@pytest.mark.parametrize("is_open", [True, False])
def test_an_embedded_database_is_erased(tmp_path, open_model, is_open):
    directory = tmp_path / "data"
    database = fill(open_model(f"embedded:{directory}"))
    database.pack()
    if not is_open:
        database.close()
    assert erase(database.location)["ok"]
    check_erased(directory, database.removed_canaries, database.live_canaries)
    database.check_revisions()


def test_a_file_is_replaced_so_that_its_other_links_keep_their_contents(nodes, packed, tmp_path):
    (links := tmp_path / "links").mkdir()
    for path in nodes.options[1].directory.rglob("*.kept"):
        os.link(path, links / path.name)
    before = find_canaries(links)
    erase(nodes.addresses)
    assert packed.removed_canaries & before.keys()
    assert find_canaries(links) == before


# ---- faults


def drop_first_extent(monkeypatch):
    scan = chunk_erasure.scan_extents
    monkeypatch.setattr(chunk_erasure, "scan_extents", lambda *arguments: (b[1:] for b in scan(*arguments)))


def drop_all_extents(monkeypatch):
    monkeypatch.setattr(chunk_erasure, "scan_extents", lambda *arguments: iter(()))


def copy_too_little(monkeypatch):
    copy = chunk_erasure.copy_extents
    monkeypatch.setattr(chunk_erasure, "copy_extents", lambda old, new, extents: copy(old, new, extents[1:]))


@pytest.mark.parametrize("plant", [drop_first_extent, drop_all_extents, copy_too_little])
@pytest.mark.parametrize("kind", ["default", "named", "embedded"])
def test_a_planted_fault_is_caught_before_a_file_is_replaced(
    request, open_model, tmp_path, monkeypatch, plant, kind
):
    if kind == "embedded":
        location, directory = f"embedded:{tmp_path / 'data'}", tmp_path / "data"
        monkeypatch.setattr("raftstorage.node.embedded.service.LocalService.take_file", lambda self, path: None)
    else:
        nodes = request.getfixturevalue("nodes")
        run("database", "create", "shop", "--cluster", nodes.addresses)
        location, directory = nodes.addresses + "/shop" * (kind == "named"), nodes.options[1].directory
    database = fill(open_model(location))
    inodes = {path: path.stat().st_ino for path in directory.rglob("*.kept")}
    plant(monkeypatch)
    (error,) = list_errors(erase(location, status=1))
    assert ".kept" in error
    assert inodes == {path: path.stat().st_ino for path in inodes}
    assert not list(directory.rglob("*.linking"))
    database.check_revisions()


@THREE_NODES
def test_corruption_on_one_node_keeps_all_nodes_untouched(nodes, packed):
    run("verify", nodes.addresses)  # all nodes have applied everything
    damage_live_chunk(nodes.options[3].directory, packed)
    result = erase(nodes.addresses, status=1)
    assert [bool(node["error"]) for node in result["nodes"]] == [False, False, True]
    assert {1, 2} <= set(list_untouched_nodes(nodes))


def lose_packed_record(parts):
    """Only a comparison of digests can notice this, because a packed transaction may lack records."""
    store = parts.driver.databases.shared.store
    *_, (key, _value) = store.scan("records", b"")
    store.write([("records", key, None)])


@THREE_NODES
@pytest.mark.parametrize("fault", ["chunk", "record"])
def test_a_fault_of_the_rewriting_reaches_no_second_node(nodes, packed, monkeypatch, fault):
    damage = lose_packed_record if fault == "record" else lambda parts: damage_live_chunk(parts.directory, packed)
    after_rewriting(monkeypatch, damage)
    leader = nodes.wait_for_leader()
    (error,) = list_errors(erase(nodes.addresses, status=1))
    assert ("differs" if fault == "record" else "corrupt") in error
    assert len(list_untouched_nodes(nodes)) == 2
    assert leader in list_untouched_nodes(nodes)


def test_a_shortage_of_space_is_reported_and_writes_continue(nodes, packed, monkeypatch):
    """The disk is a mock, which has 1 MiB above the reserve."""
    gauge = nodes.nodes[1].disk.gauge
    monkeypatch.setattr(erasure, "disk_usage", lambda path: gauge.space._replace(free=gauge.reserve + (1 << 20)))
    (error,) = list_errors(erase(nodes.addresses, status=1))
    assert "more free disk space" in error
    assert list_untouched_nodes(nodes) == [1]
    packed.add_every_kind()


# ---- members


@THREE_NODES
@pytest.mark.parametrize(("state", "advice"), [("down", "Start it"), ("old", "Upgrade it")])
def test_a_member_that_cannot_erase_is_named_before_any_work(nodes, monkeypatch, state, advice):
    follower = next(number for number in nodes.members if number != nodes.wait_for_leader())
    if state == "down":
        nodes.stop(follower)
    else:  # a mock of the previous release
        serve = service.ErasureService.serve

        def refuse_on_follower(self, request):
            if self._parts.driver.node_id == follower:
                raise service.AdminError(service.grpc.StatusCode.UNIMPLEMENTED, "unknown method")
            return serve(self, request)

        monkeypatch.setattr(service.ErasureService, "serve", refuse_on_follower)
    result = erase(nodes.addresses, status=1)
    assert [node["node_id"] for node in result["nodes"] if advice in node["error"]] == [follower]
    assert list_untouched_nodes(nodes) == list(nodes.nodes)


@THREE_NODES
def test_a_node_whose_files_were_replaced_after_its_turn_is_named(nodes, monkeypatch, tmp_path):
    """A copy of the node's own store is a mock of a Raft snapshot."""
    erased = []

    def replace_first_store(parts):
        erased.append(parts.driver)
        if len(erased) == 3:
            erased[0].databases.checkpoint(tmp_path / "copy")
            erased[0].replace_store(RocksStore(tmp_path / "copy")).close()

    after_rewriting(monkeypatch, replace_first_store)
    result = erase(nodes.addresses, status=1)
    assert [node["node_id"] for node in result["nodes"] if "Raft snapshot" in node["error"]] == [erased[0].node_id]


def test_another_copy_in_the_data_directory_is_named_and_kept(nodes):
    directory = nodes.options[1].directory
    shutil.copytree(directory / "db", directory / "db-before-upgrade")
    (error,) = list_errors(erase(nodes.addresses, "--timeout", "1", status=1))
    assert "db-before-upgrade" in error
    assert (directory / "db-before-upgrade").is_dir()


@pytest.mark.parametrize("suffix", [".kept", ".linking"])
def test_a_link_that_the_node_has_lost_is_named_until_a_restart(nodes, rng, suffix):
    """A failed sync or rename leaves such a link to a log segment, and a refused proposal one to a blob."""
    directory, canary = nodes.options[1].directory, new_canary(rng)
    (path := directory / "db" / f"{'0' * 32}{suffix}").write_bytes(canary)
    (error,) = list_errors(erase(nodes.addresses, "--timeout", "2", status=1))
    assert path.name in error
    nodes.stop(1)
    nodes.start(1)
    assert erase(nodes.addresses)["ok"]
    check_erased(directory, {canary})


def test_a_second_run_is_refused_until_the_first_has_ended(nodes, monkeypatch):
    monkeypatch.setattr(service, "HOLD_TIMEOUT_SECONDS", 0.2)
    has_started, may_continue = threading.Event(), threading.Event()
    results = []

    def pause():
        has_started.set()
        may_continue.wait(60)

    first = threading.Thread(target=lambda: results.append(erase_after(nodes, pause)))
    first.start()
    try:
        assert has_started.wait(60)
        assert "another" in list_errors(erase(nodes.addresses, status=1))[0]
    finally:
        may_continue.set()
        first.join()
    assert results[0].ok
    monkeypatch.undo()
    assert erase(nodes.addresses)["ok"]


# ---- packs


def test_a_pack_that_waits_for_a_subscriber_is_named_and_the_rest_is_erased(nodes, packed, open_model, tmp_path):
    run("database", "create", "shop", "--cluster", nodes.addresses)
    shop = open_model(f"{nodes.addresses}/shop")
    run("backup", tmp_path / "backup", "--cluster", shop.location)
    fill(shop).db.storage.pack(gc=True)
    result = erase(nodes.addresses, "--timeout", "2", status=1)
    assert result["unfinished_packs"] == [{"database": "shop", "waits_for_subscriber": True}]
    assert [(copy["kind"], copy["location"][-6:]) for copy in result["untouched"]] == [("backup", "backup")]
    check_erased(nodes.options[1].directory, packed.removed_canaries, shop.canaries)


def test_a_pack_that_begins_later_does_not_count(nodes, packed, tmp_path):
    run("backup", tmp_path / "backup", "--cluster", nodes.addresses)
    result = erase_after(nodes, lambda: fill(packed).db.storage.pack(gc=True))
    assert result.ok


def test_a_running_collection_does_not_stop_the_erasure_of_the_rest(nodes, packed, open_model, monkeypatch):
    run("database", "create", "shop", "--cluster", nodes.addresses)
    shop = fill(open_model(f"{nodes.addresses}/shop"))
    monkeypatch.setattr("raftstorage.node.pack.gc.GarbageCollector.step", lambda self: False)
    shop.db.storage.pack(gc=True, wait=False)
    result = erase(nodes.addresses, "--timeout", "2", status=1)
    assert result["unfinished_packs"] == [{"database": "shop", "waits_for_subscriber": False}]
    check_erased(nodes.options[1].directory, packed.removed_canaries, packed.live_canaries)


def test_kept_garbage_is_the_last_warning_and_advises_no_override(nodes, open_model):
    database = fill(open_model(nodes.addresses))
    run("keep-garbage", "--cluster", nodes.addresses)
    run("pack", "--days", "0", "--cluster", nodes.addresses)
    assert erase(nodes.addresses)["kept_garbage"] == [{"database": "1", "reason": "mark"}]
    text = run("erase", nodes.addresses)
    assert text.endswith("keep-garbage mark")
    assert "--collect" not in text
    unlinked = [item for item in database.items.values() if item.unlinked_at]
    assert all(database.db.storage.load(item.oid) for item in unlinked)
