"""Every read and every copy avoids corrupt replicas, and none takes corrupt data for a missing object.

The nodes are real, but a mock stands in for their bad disks: it fails each read that would return damaged data.
The campaign `corruption` damages real files.
"""

import re
from base64 import b64encode
from contextlib import closing
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import ZODB
from BTrees.Length import Length
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage, DataCorrupt
from raftstorage.client.backup.storage import BackupStorage
from raftstorage.client.cluster.calls import gc_marker
from raftstorage.client.storage.history.snapshot_reader import SnapshotReader
from raftstorage.node.engine.types import EngineError
from raftstorage.node.service.reads.scheduler import ReadScheduler
from raftstorage.ops.sites.replicator import Replicator
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import AFTER_ALL_TIDS
from ZODB.blob import Blob
from ZODB.Connection import TransactionMetaData
from ZODB.FileStorage import FileStorage
from ZODB.POSException import ConflictError, StorageSystemError
from ZODB.tests.StorageTestBase import zodb_pickle, zodb_unpickle
from ZODB.utils import z64

from tests.support.commits import commit
from tests.support.offloading import run

pytestmark = [pytest.mark.integration, pytest.mark.nodes(count=3)]

IMAGE = b"<image>"
TEXTS = [b"<page %d>" % number for number in range(20)]
TEXT = TEXTS[10]


@pytest.fixture(scope="module")
def contents(shared_nodes, tmp_path_factory):
    """Fill the database. The backup and the tid `before` precede the data that gets damaged."""
    addresses, backup = shared_nodes.addresses, tmp_path_factory.mktemp("backup")
    with closing(ZODB.DB(ClientStorage(addresses, blob_dir=tmp_path_factory.mktemp("blobs")))) as db:
        pages, image = [PersistentMapping() for _ in TEXTS], Blob(b"older")
        with db.transaction() as connection:
            connection.root.folder = PersistentMapping(pages=pages, image=image)
        run("backup", backup, "--cluster", addresses)
        before = db.lastTransaction()
        with db.transaction() as connection:
            for page, text in zip(connection.root.folder["pages"], TEXTS, strict=True):
                page["text"] = text
            with connection.root.folder["image"].open("w") as file:
                file.write(IMAGE)
        oids = [page._p_oid for page in pages]
        found = {"oids": oids, "oid": oids[TEXTS.index(TEXT)], "image": image._p_oid, "tid": db.lastTransaction()}
        db.storage.cluster.wait_for_replicas()
    return found | {"addresses": addresses, "backup": backup, "before": before}


@pytest.fixture
def site(shared_nodes, contents, tmp_path, open_storage, monkeypatch):
    """The database with a new client. `damage` lists the corrupt data of each node."""
    site = SimpleNamespace(**contents, directory=tmp_path, damage=[[], [], []])
    site.storage = open_storage(site.addresses, blob_dir=tmp_path / "cache", warm_start=False)
    engines, read = [node.driver.engine for node in shared_nodes.nodes.values()], ReadScheduler.read
    oids = dict(zip(TEXTS, site.oids, strict=True)) | {IMAGE: site.image}

    def create_failure(data):
        return pb.Event(failure=pb.Failure(reason=pb.INTERNAL, is_corrupt=True, oid=oids.get(data)))

    def mock_read(self, find, request, reply, *more):
        damage = site.damage[engines.index(self._engine)] if self._engine in engines else ()

        def check(event):
            for record in (record for each in event.transactions.transactions for record in each.records):
                if record.blob_data in damage:  # a node leaves a corrupt blob out of a page
                    record.ClearField("blob_data")
            reply(next((create_failure(data) for data in damage if data in event.SerializeToString()), event))

        if IMAGE in damage and isinstance(request, pb.LoadBlob) and request.serial == site.tid:
            return reply(create_failure(IMAGE))
        if TEXT in damage and isinstance(request, pb.History) and request.oid == site.oid:
            return reply(create_failure(TEXT))
        return read(self, find, request, check, *more)

    def mock_try_load(number, try_load, oid, before):
        found = try_load(oid, before)
        if found is not None and any(data in (found.data or b"") for data in site.damage[number]):
            raise EngineError("a mock of a corrupt record")
        return found

    monkeypatch.setattr(ReadScheduler, "read", mock_read)
    for number, engine in enumerate(engines):  # a direct stream reads without the scheduler
        monkeypatch.setattr(engine.reader, "try_load", partial(mock_try_load, number, engine.reader.try_load))
    return site


def has_all(storage):
    with closing(ZODB.DB(storage)) as db, db.transaction() as connection:
        folder = connection.root.folder
        texts = [page["text"] for page in folder["pages"]]
        return (texts, Path(folder["image"].committed()).read_bytes()) == (TEXTS, IMAGE)


def has_texts(records):
    data = b"".join(records)
    return all(data.count(text) == 1 for text in TEXTS)


def prefetch(site):
    site.storage.prefetch(site.oids, AFTER_ALL_TIDS)
    return has_texts(site.storage.load(oid)[0] for oid in site.oids)


def read_batch(site):
    found = SnapshotReader(site.storage.cluster, site.tid).load_before(site.oids, AFTER_ALL_TIDS)
    return has_texts(each.data for each in found.values())


def iterate_records(site):
    records = [site.storage.record_iternext()]
    while records[-1][3]:
        records.append(site.storage.record_iternext(records[-1][3]))
    return has_texts(record[2] for record in records)


def undo(site):
    site.storage.tpc_begin(transaction := TransactionMetaData())
    try:
        return set(site.storage.undo(b64encode(site.tid), transaction)[1]) == {*site.oids, site.image}
    finally:
        site.storage.tpc_abort(transaction)


def copy_transactions(site):
    target = FileStorage(str(site.directory / "Data.fs"), blob_dir=str(site.directory / "blobs"))
    with closing(target):
        target.copyTransactionsFrom(site.storage)
        return has_all(target)


def follow(site):
    with closing(
        ClientStorage(f"embedded:{site.directory}/secondary", blob_dir=site.directory / "blobs")
    ) as target:
        replicator = Replicator(site.storage.cluster, target.cluster, site.addresses)
        replicator.begin()
        replicator.catch_up(refresh=True)
        target.sync()
        return has_all(target)


#: Each read returns whether its result is right. The data that it needs follows.
READS = {
    "objects": (lambda site: has_all(site.storage), TEXT, IMAGE),
    "load": (lambda site: TEXT in site.storage.load(site.oid)[0], TEXT),
    "loadAt": (lambda site: TEXT in site.storage.loadAt(site.oid, site.tid)[0], TEXT),
    "loadSerial": (lambda site: TEXT in site.storage.loadSerial(site.oid, site.tid), TEXT),
    "getTid": (lambda site: site.storage.getTid(site.oid) == site.tid, TEXT),
    "history": (lambda site: len(site.storage.history(site.oid, 9)) == 2, TEXT),
    "iterator": (lambda site: has_texts(r.data for each in site.storage.iterator() for r in each), TEXT),
    "record_iternext": (iterate_records, TEXT),
    "prefetch": (prefetch, TEXT),
    "batch": (read_batch, TEXT),
    "undo": (undo, TEXT),
    "copyTransactionsFrom": (copy_transactions, TEXT, IMAGE),
    "follow": (follow, TEXT, IMAGE),
}
EXPORT = "export {directory}/Data.fs --blob-dir {directory}/blobs --no-verify --cluster {addresses}"


def open_export(directory):
    return FileStorage(f"{directory}/Data.fs", blob_dir=f"{directory}/blobs")


#: Each command, a function that opens the copy that it writes, and the data that it needs.
COMMANDS = {
    "backup": ("backup {directory}/b --cluster {addresses}", lambda at: BackupStorage(f"{at}/b"), TEXT, IMAGE),
    "export": (EXPORT, open_export, TEXT, IMAGE),
    "export --current": (f"{EXPORT} --current", open_export, TEXT, IMAGE),
    "import": (
        "import raftstorage://{addresses}?blob_dir={directory}/b --no-verify --cluster embedded:{directory}/copy",
        lambda at: ClientStorage(f"embedded:{at}/copy", blob_dir=f"{at}/blobs"),
        TEXT,
        IMAGE,
    ),
    "revert": ("revert folder --at {point} --dry-run --cluster {addresses}", None, TEXT),
    "restore --in-place": ("restore {backup} --at {point} --in-place --dry-run --cluster {addresses}", None, TEXT),
    "show --sizes": ("show --sizes --cluster {addresses}", None, TEXT),
}


def run_command(site, name, status):
    return run(*COMMANDS[name][0].format(**vars(site), point=site.before.hex()).split(), status=status)


def scatter_damage(site):
    """Leave only one intact copy of the image and of three pages, so that no node can serve a whole batch."""
    site.damage = [[TEXT, TEXTS[3], IMAGE], [TEXT, TEXTS[17]], [TEXTS[3], TEXTS[17], IMAGE]]


def match_error(site, data):
    return f"object {(site.image if data == IMAGE else site.oid).hex()}.* is corrupt"


@pytest.mark.parametrize("name", READS)
def test_a_read_finds_the_intact_copies(site, name):
    scatter_damage(site)
    assert READS[name][0](site)


@pytest.mark.parametrize(("name", "data"), [(name, data) for name in READS for data in READS[name][1:]])
def test_a_read_without_an_intact_copy_names_the_object(site, name, data):
    site.damage = [[data]] * 3
    with pytest.raises(DataCorrupt, match=match_error(site, data)) as raised:
        READS[name][0](site)
    assert not isinstance(raised.value, LookupError)
    assert isinstance(raised.value, StorageSystemError) or name == "follow"  # a replicator is not a storage


@pytest.mark.parametrize("name", COMMANDS)
def test_a_command_finds_the_intact_copies(site, name):
    open_copy = COMMANDS[name][1]
    expected = open_copy or run_command(site, name, 0)
    scatter_damage(site)
    output = run_command(site, name, 0)
    assert has_all(open_copy(site.directory)) if open_copy else output == expected


@pytest.mark.parametrize(("name", "data"), [(name, data) for name in COMMANDS for data in COMMANDS[name][2:]])
def test_a_command_without_an_intact_copy_fails_and_skips_nothing(site, name, data):
    site.damage = [[data]] * 3
    assert re.search(match_error(site, data), run_command(site, name, 1))
    if open_copy := COMMANDS[name][1]:
        site.damage = [[]] * 3
        run_command(site, name, 0)
        assert has_all(open_copy(site.directory))


@pytest.mark.parametrize("is_prefetched", [False, True])
def test_the_neighbors_of_a_corrupt_record_are_readable(site, is_prefetched):
    site.damage = [[TEXT]] * 3
    with closing(ZODB.DB(site.storage)) as db, db.transaction() as connection:
        pages = connection.root.folder["pages"]
        if is_prefetched:
            connection.prefetch(pages)
        assert [each["text"] for each in pages if each._p_oid != site.oid] == [t for t in TEXTS if t != TEXT]


def test_a_corrupt_root_does_not_allow_garbage_collection_or_a_new_root(site):
    site.damage = [[b"folder"]] * 3
    with pytest.raises(DataCorrupt):
        gc_marker.is_or_was_marked(site.storage.cluster)
    with pytest.raises(DataCorrupt):
        ZODB.DB(site.storage)


def test_a_merge_needs_one_intact_copy_of_its_base_revision(site, open_storage):
    """Without that copy, the result is a conflict. A retry starts from the current revision."""
    storage = open_storage(site.addresses, cache_size=0)
    oid, (base, changed) = storage.new_oid(), (zodb_pickle(Length(value)) for value in (1000, 1001))
    serial = commit(storage, {oid: (z64, base)})
    commit(storage, {oid: (serial, changed)})
    site.damage = [[base]] * 3
    with pytest.raises(ConflictError):
        commit(storage, {oid: (serial, changed)})
    site.damage = [[base], [], [base]]
    commit(storage, {oid: (serial, changed)})
    assert zodb_unpickle(storage.load(oid)[0]).value == 1002
