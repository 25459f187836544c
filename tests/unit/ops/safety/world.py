"""A cluster with two databases, their backup and a blob store, and the record of the states that they had."""

from __future__ import annotations

import os
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import BackupStorage, ClientStorage
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.stores import BackupError
from raftstorage.client.cluster.calls.filling import read_fill_state
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.storage.history.snapshot_reader import SnapshotReader
from raftstorage.ops.backups.backup_set import BackupSet
from raftstorage.ops.connect.clusters import open_cluster
from raftstorage.ops.sites.replicator import Replicator
from raftstorage.proto.stores.locations import open_blob_store
from raftstorage.proto.tids import Z64
from ZODB.blob import Blob

from tests.support.in_process import SECONDS, start_nodes
from tests.support.ledger import run

DEFAULT, SHOP = NAMES = "1", "shop"
#: The number of versions of each database in the backup. The database has one more.
SAVED = 3


def blob_data(name, version):
    return f"{name} {version};".encode() * 100


def read_version(storage, name):
    """Return the version that a storage has, after comparing its blob, or None if it is empty. Closes it."""
    with closing(storage):
        if storage.lastTransaction() == Z64:
            return None
        with closing(ZODB.DB(storage)) as db, db.transaction() as connection:
            if (folder := connection.root().get("folder")) is None:
                return 0
            with folder["file"].open() as file:
                assert file.read() == blob_data(name, folder["version"])
            return folder["version"]


class World(ExitStack):
    """The setting of one cell. `stores` is the directory or bucket URL for the backup and the blob stores.

    Attributes:
        nodes: The cluster on which the operation runs.
        versions: For each database, the version that each of its transactions wrote, also those that it has lost.
        current: The version of each database's last complete state.
        saved: The latest version of each database in the backup.
        output: A path that does not exist, for what an operation creates.
        needs_history: A damaged backup has no later point in time than version 1, so no prune may drop anything.
        is_clock_behind: By the clock of the commands, no history is old enough for a prune.
        is_run_held_back: The same for the prune that follows a backup run.
        proxy: The `ObjectStore` in front of the bucket, or None.
    """

    def __init__(self, directory, stores, proxy):
        super().__init__()
        self.directory, self.stores, self.proxy = directory, stores, proxy
        self.backup, self.output = f"{stores}/backup", directory / "output"
        self.versions = {name: {} for name in NAMES}
        self.current, self.saved = {}, {}
        self.needs_history = self.is_clock_behind = self.is_run_held_back = False

    def start(self, count, set_up):
        self.nodes = self.start_cluster("primary", count)
        set_up(self)
        self.catalog.create([SHOP])
        for version in range(1, SAVED + 2):
            for name in NAMES:
                self.write(name, version)
            if version in (SAVED - 1, SAVED):  # the second run supersedes the segments of the first
                self.back_up()

    def start_cluster(self, label, count=1):
        blob_store = f"{self.stores}/{label}-blobs"
        return self.enter_context(start_nodes(self.directory / label, count, blob_store=blob_store))

    @property
    def catalog(self):
        return Catalog(self.nodes.addresses, timeout=SECONDS)

    @property
    def blob_store(self):
        return self.nodes.options[1].blob_store

    def address(self, name, nodes=None):
        return (nodes or self.nodes).addresses + ("" if name == DEFAULT else f"/{name}")

    def connect(self, name, nodes=None):
        return open_cluster(self.address(name, nodes), "test", SECONDS, read_only=False)

    def open_storage(self, address, **options):
        blob_dir = self.directory / f"blobs-{os.urandom(4).hex()}"
        return ClientStorage(address, blob_dir=blob_dir, wait_timeout=SECONDS, **options)

    def write(self, name, version):
        with closing(ZODB.DB(self.open_storage(self.address(name)))) as db:
            with db.transaction() as connection:
                folder = connection.root().setdefault("folder", PersistentMapping(file=Blob()))
                folder["version"] = version
                with folder["file"].open("w") as file:
                    file.write(blob_data(name, version))
            self.versions[name][db.lastTransaction()] = self.current[name] = version

    def back_up(self):
        run("backup", self.backup, "--cluster", self.nodes.addresses, "--all")
        self.saved = dict(self.current)

    def replicate(self, source, address, name, nodes):
        """Do what `raftstorage follow` does, until the database `name` of `nodes` has caught up."""
        with self.connect(name, nodes) as target:
            replicator = Replicator(source, target, address)
            replicator.begin()
            replicator.catch_up(refresh=True)

    def tid(self, name, version):
        return next(tid for tid, each in self.versions[name].items() if each == version)

    def read(self, name, address=None):
        return read_version(self.open_storage(address or self.address(name), read_only=True), name)

    def archive(self, name):
        return BackupSet(open_store(self.backup)).find(name)

    def restorable(self, name):
        """Return the versions that the backup can read. Fails if one is not what the database had at that time."""
        found, location = set(), self.archive(name).store.name
        for tid, version in self.versions[name].items():
            with suppress(BackupError):
                storage = BackupStorage(location, at=tid)
                if storage.lastTransaction() == tid:
                    assert read_version(storage, name) == version
                    found.add(version)
                storage.close()
        with suppress(BackupError):
            assert read_version(BackupStorage(location), name) in self.versions[name].values()
        return found

    def backup_files(self, name):
        store = self.archive(name).store
        return {file.name for prefix in ("segments/", "blobs/") for file in store.files(prefix)}

    def offloaded(self):
        return [file.name for file in open_blob_store(self.blob_store).files("blobs/")]

    def status(self, name):
        return next((each for each in self.catalog.list().databases if each.name == name), None)

    def describe(self, name):
        """Return everything about a database and its backup that a refused operation must leave as it is."""
        with self.connect(name) as cluster:
            state = read_fill_state(cluster)
            packed = SnapshotReader(cluster, state.position.last_tid).last_pack_tid()
            database = state.position.last_tid, state.filled_to, packed, cluster.site.accepts_writes
        return database, self.archive(name).manifest.ranges(), self.backup_files(name), self.offloaded()

    def has_complete_output(self):
        """Return whether an operation has left a copy that could be taken for a complete database."""
        if not self.output.is_dir():
            return self.output.exists()
        with open_cluster(f"embedded:{self.output}", "test", SECONDS) as cluster:
            state = read_fill_state(cluster)
        return state.position.last_tid != Z64 and not state.is_filling

    @contextmanager
    def edit(self, store, name):
        """Yield the bytes of a file in a store, and store them again."""
        yield (data := bytearray(b"".join(store.stream(name))))
        if "://" in store.name:
            with store.open_writer(name) as file:
                file.write(bytes(data))
        else:
            Path(store.name, name).write_bytes(data)
