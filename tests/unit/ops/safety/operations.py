"""The operations that delete, overwrite, copy or promote, and what must be true when each has succeeded."""

from __future__ import annotations

import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

from raftstorage.client.backup.stores import BackupError
from raftstorage.client.cluster.calls.filling import read_fill_state
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.storage.history.in_place import RESTORE_MARK
from raftstorage.client.storage.history.snapshot_reader import SnapshotReader
from raftstorage.ops.backups.verify import verify
from raftstorage.ops.cli import app
from raftstorage.ops.sites.sources import open_backup_source
from raftstorage.proto.stores.locations import open_blob_store
from typer.testing import CliRunner
from ZODB.blob import is_blob_record
from ZODB.FileStorage import FileStorage

from tests.support.ledger import run
from tests.unit.ops.safety.world import NAMES, SHOP, blob_data, read_version

OPERATIONS = {}


class Operation:
    """One row of the table. `row` is its name there, and begins with the words of its `command`.

    Attributes:
        names: The databases on which the operation works.
        uses_stores: It makes requests to the backup or the blob store.
        drops_points: It may remove points in time from the backup.
    """

    names, uses_stores, drops_points = (SHOP,), True, False

    def __init_subclass__(cls, row):
        cls.command = row.split(" --")[0]
        OPERATIONS[row] = cls

    def __init__(self, world):
        self.world = world

    def prepare(self):
        """Make the operation necessary. No fault has been injected yet."""

    def arguments(self):
        raise NotImplementedError

    def run(self):
        """Return the exit status and the output."""
        words = [*self.command.split(), *map(str, self.arguments())]
        result = CliRunner().invoke(app, words, catch_exceptions=False)
        return result.exit_code, result.output

    def check_done(self, name):
        """Assert that the operation has done its work for one database."""
        raise NotImplementedError

    def check_refused(self, name):
        """Assert what `World.describe` does not cover."""
        assert not self.world.has_complete_output()


# ---- backups --------------------------------------------------------------------------------------------------


class Backup(Operation, row="backup make"):
    names = NAMES

    def arguments(self):
        return self.world.backup, "--cluster", self.world.nodes.addresses, "--all"

    def check_done(self, name):
        assert self.world.current[name] in self.world.restorable(name)
        assert verify(self.world.archive(name)) == []


class BackupAndPrune(Backup, row="backup make --keep"):
    drops_points = True

    def arguments(self):
        return *super().arguments(), "--keep", "0d"

    def check_done(self, name):
        super().check_done(name)
        assert (1 in self.world.restorable(name)) == self.world.is_run_held_back


class Prune(Operation, row="backup prune"):
    names, drops_points = NAMES, True

    def arguments(self):
        return self.world.backup, "--keep", "0d"

    def check_done(self, name):
        keeps_all = self.world.needs_history or self.world.is_clock_behind
        assert self.world.restorable(name) == ({1, 2, 3} if keeps_all else {self.world.saved[name]})


class PruneNothing(Prune, row="backup prune --keep=7d"):
    drops_points = False

    def arguments(self):
        return self.world.backup, "--keep", "7d"

    def check_done(self, name):
        assert self.world.restorable(name) >= {1, 2, 3}


class TryRestore(Operation, row="backup try"):
    def arguments(self):
        return (self.world.archive(SHOP).store.name,)

    def check_done(self, name):
        assert verify(self.world.archive(name)) == []


class Unsubscribe(Operation, row="unsubscribe"):
    names, uses_stores = NAMES, False

    def arguments(self):
        return self.world.backup, "--cluster", self.world.nodes.addresses

    def check_done(self, name):
        assert not self.world.status(name).subscribers


# ---- copies ---------------------------------------------------------------------------------------------------


class RestoreToDirectory(Operation, row="restore --dir"):
    def arguments(self):
        return self.world.backup, "--storage", SHOP, "--dir", self.world.output

    def check_done(self, name):
        assert self.world.read(name, f"embedded:{self.world.output}") == self.world.saved[name]


class RestoreAll(Operation, row="restore --all"):
    names = NAMES

    def prepare(self):
        self.target = self.world.start_cluster("target")

    def arguments(self):
        return self.world.backup, "--all", "--cluster", self.target.addresses

    def check_done(self, name):
        assert self.world.read(name, self.world.address(name, self.target)) == self.world.saved[name]

    def check_refused(self, name):
        for status in Catalog(self.target.addresses).list().databases:
            assert status.name != name or status.filled_to or not any(status.last_tid)


class Follow(RestoreAll, row="follow"):
    """Replicates from the backup. The command never ends, so the test calls its replicator."""

    names = (SHOP,)

    def run(self):
        Catalog(self.target.addresses).create([SHOP], if_missing=True)
        site = f"backup:{self.world.archive(SHOP).store.name}"
        try:
            self.world.replicate(open_backup_source(site), site, SHOP, self.target)
        except BackupError as error:
            return 1, str(error)
        return 0, ""

    def check_refused(self, name):
        assert self.world.read(name, self.world.address(name, self.target)) in (None, 0)


class Import(RestoreToDirectory, row="import"):
    def arguments(self):
        return f"backup:{self.world.archive(SHOP).store.name}", "--cluster", f"embedded:{self.world.output}"


class ImportOntoOtherData(Operation, row="import --cluster"):
    """The target has transactions that the source lacks, so there is no right outcome but a refusal."""

    def arguments(self):
        return f"backup:{self.world.archive(SHOP).store.name}", "--cluster", self.world.address(SHOP)


class Export(Operation, row="export"):
    uses_stores = False

    def arguments(self):
        return (
            self.world.output,
            "--cluster",
            self.world.address(SHOP),
            "--blob-dir",
            self.world.directory / "files",
        )

    def check_done(self, name):
        storage = FileStorage(str(self.world.output), blob_dir=str(self.world.directory / "files"))
        assert read_version(storage, name) == self.world.current[name]


class Recover(Operation, row="recover"):
    """Makes a new cluster of a copy of a node's directory."""

    names, uses_stores = NAMES[:1], False

    def prepare(self):
        nodes = self.world.nodes
        nodes.stop(number := nodes.wait_for_leader())
        shutil.copytree(nodes.options[number].directory, self.world.output)
        nodes.start(number)
        nodes.wait_for_leader()

    def run(self):
        command = [sys.executable, "-m", "raftstorage", "recover", "--dir", self.world.output, "--yes"]
        done = subprocess.run(command, capture_output=True, text=True)  # the command replaces its process
        return done.returncode, done.stdout + done.stderr

    def check_done(self, name):
        assert self.world.read(name, f"embedded:{self.world.output}") == self.world.current[name]


# ---- changes of a live database -------------------------------------------------------------------------------


class RestoreInPlace(Operation, row="restore --in-place"):
    def arguments(self):
        world = self.world
        return (
            world.backup,
            "--cluster",
            world.address(SHOP),
            "--in-place",
            "--yes",
            "--at",
            world.tid(SHOP, 1).hex(),
        )

    def check_done(self, name):
        assert self.world.read(name) == 1


class Revert(RestoreInPlace, row="revert"):
    def arguments(self):
        world = self.world
        at = world.tid(SHOP, 1).hex()
        return "folder", "--backup", world.backup, "--cluster", world.address(SHOP), "--at", at


class Undo(Operation, row="undo"):
    uses_stores = False

    def prepare(self):
        with closing(self.world.open_storage(self.world.address(SHOP), read_only=True)) as storage:
            *_, self.previous, self.last = (each.tid for each in storage.iterator())

    def arguments(self):
        return self.last.hex(), "--cluster", self.world.address(SHOP)

    def check_done(self, name):
        assert self.world.read(name) == self.world.versions[name][self.previous]


class Shell(Operation, row="shell"):
    """Looks at the database, and commits without a change."""

    uses_stores = False

    def location(self):
        return self.world.address(SHOP)

    def arguments(self):
        self.before = self.world.status(SHOP)
        self.seen = self.world.directory / "seen"
        code = f"pathlib.Path({str(self.seen)!r}).write_text(str(root['folder']['version']))"
        return self.location(), "-c", f"import pathlib; {code}; transaction.commit()"

    def check_done(self, name, version=None):
        status = self.world.status(name)
        assert (status.last_tid, status.filled_to) == (self.before.last_tid, self.before.filled_to)
        assert int(self.seen.read_text()) == (version or self.world.current[name])


class ShellOnBackup(Shell, row="shell --read-only"):
    """Selects the database in the backup by a name and a time."""

    uses_stores = True

    def location(self):
        return f"backup:{self.world.backup}?storage={SHOP}&at={self.world.tid(SHOP, 2).hex()}"

    def arguments(self):
        return *super().arguments(), "--read-only"

    def check_done(self, name):
        super().check_done(name, 2)


class Erase(Operation, row="erase"):
    """It fails where an earlier pack waits for the backup, or a member is down."""

    names, uses_stores = NAMES, False

    def arguments(self):
        self.before = {name: self.world.describe(name) for name in NAMES}
        return self.world.nodes.addresses, "--timeout", "5"

    def check_done(self, name):
        assert self.world.describe(name) == self.before[name]


class Pack(Operation, row="pack"):
    uses_stores = False

    def arguments(self):
        return self.world.address(SHOP), "--days", "0", "--collect-in", SHOP

    def check_done(self, name):
        with self.world.connect(name) as cluster:
            packed = SnapshotReader(cluster, cluster.read_point()).last_pack_tid()
        assert packed > self.world.tid(name, 1)  # "0 days" means the latest state, whatever the clock says
        assert self.world.read(name) == self.world.current[name]


class PackNothing(Pack, row="pack --days=7"):
    def arguments(self):
        return self.world.address(SHOP), "--days", "7", "--collect-in", SHOP

    def prepare(self):
        self.history = self.list_history()

    def list_history(self):
        with closing(self.world.open_storage(self.world.address(SHOP), read_only=True)) as storage:
            return {(each.tid, each.status) for each in storage.iterator()}

    def check_done(self, name):
        assert self.list_history() >= self.history


class PackWithoutCollection(Pack, row="pack --no-collect"):
    def arguments(self):
        self.before = self.world.status(SHOP)
        return self.world.address(SHOP), "--days", "0", "--no-collect"

    def check_done(self, name):
        status = self.world.status(name)
        assert (status.last_tid, status.filled_to) == (self.before.last_tid, self.before.filled_to)
        if status.filled_to:
            assert self.world.tid(name, 1) < status.packed <= status.filled_to
        else:
            super().check_done(name)


class ScheduledPack(PackWithoutCollection, row="pack --scheduled"):
    """Skips a database that is being filled or is read-only."""

    def arguments(self):
        self.before = self.world.status(SHOP)
        return self.world.nodes.addresses, "--days", "0", "--scheduled", "--collect-in", SHOP

    def check_done(self, name):
        if self.before.filled_to or self.before.followed.site:
            assert self.world.status(name).packed == self.before.packed
        else:
            super().check_done(name)


class Drop(Operation, row="database drop"):
    uses_stores = False

    def arguments(self):
        return SHOP, "--cluster", self.world.nodes.addresses, "--yes", "--force"

    def check_done(self, name):
        assert self.world.status(name) is None
        assert self.world.read(NAMES[0]) == self.world.current[NAMES[0]]


class EndCopy(Operation, row="end-copy"):
    uses_stores = False

    def arguments(self):
        return "--cluster", self.world.address(SHOP)

    def check_done(self, name):
        with self.world.connect(name) as cluster:
            assert not read_fill_state(cluster).is_filling
        assert self.world.read(name) == self.world.current[name]


class Promote(Operation, row="promote"):
    """Promotes a secondary site of the cluster, or the cluster itself if that is a secondary site."""

    uses_stores = is_replicated = False

    def prepare(self):
        with self.world.connect(SHOP) as cluster:
            is_primary = cluster.site.accepts_writes
        self.site = self.world.start_cluster("standby") if is_primary else self.world.nodes
        if is_primary:
            Catalog(self.site.addresses).create([SHOP])

    def arguments(self):
        world = self.world
        if self.site is not world.nodes and not self.is_replicated:
            self.is_replicated = True
            for name in self.names:
                with world.connect(name) as source:
                    world.replicate(source, world.address(name), name, self.site)
        return (world.address(self.names[0], self.site),)

    def count_primaries(self, name, *sites):
        count = 0
        for nodes in set(sites):
            with self.world.connect(name, nodes) as cluster:
                count += cluster.site.accepts_writes
        return count

    def check_done(self, name):
        assert self.world.read(name, self.world.address(name, self.site)) == self.world.current[name]
        assert (
            self.count_primaries(name, self.site) == self.count_primaries(name, self.site, self.world.nodes) == 1
        )

    def check_refused(self, name):
        assert self.count_primaries(name, self.site) == 0


class ForcedPromote(Promote, row="promote --force"):
    """The primary site responds, so force must neither skip its fence nor promote an unfinished copy."""

    def arguments(self):
        return *super().arguments(), "--force"


class PromoteAll(Promote, row="promote --all"):
    names = NAMES

    def arguments(self):
        return *super().arguments(), "--all"


# ---- the blob store -------------------------------------------------------------------------------------------


class Offload(Operation, row="blobs offload"):
    """Offloads the blobs, and deletes an object that an earlier sweep has found unused."""

    names, unused = NAMES[:1], None

    def arguments(self):
        return (
            self.world.blob_store,
            "--cluster",
            self.world.nodes.addresses,
            "--after=0",
            "--min-size=1",
            "--grace=0",
        )

    def offload(self):
        run("blobs", "offload", *Offload.arguments(self))

    def prepare(self):
        self.offload()
        self.unused = f"{self.world.offloaded()[0].rpartition('/')[0]}/{'f' * 16}-{'0' * 16}"
        open_blob_store(self.world.blob_store).create(self.unused, b"unused")
        self.offload()

    def check_done(self, name):
        # An in-place restore shares the blob of the revision that it restores. The offloader uploads the blob once
        # for each revision, the nodes use only the first object, and a sweep deletes the second.
        world, needed = self.world, set()
        for each in NAMES:
            with closing(world.open_storage(world.address(each), read_only=True)) as storage:
                for transaction in storage.iterator():
                    for record in (record for record in transaction if is_blob_record(record.data)):
                        data = Path(storage.loadBlob(record.oid, record.tid)).read_bytes()
                        assert data == blob_data(each, world.versions[each][record.tid])
                        if RESTORE_MARK not in transaction.extension:
                            needed.add(f"{record.oid.hex()}-{record.tid.hex()}")
        kept = {key.rpartition("/")[2] for key in world.offloaded()}
        assert kept >= needed
        if self.unused and not any(world.status(each).packed.strip(b"\0") for each in NAMES):
            assert kept == needed
        assert self.unused not in world.offloaded()
        run("blobs", "verify", self.world.blob_store, "--cluster", self.world.nodes.addresses, "--read")


class Repair(Offload, row="blobs repair"):
    """Restores the blob of `shop` that the backup has last saved. `prepare` deletes it from the blob store."""

    names = (SHOP,)

    def prepare(self):
        self.offload()
        (lost,) = (key for key in self.world.offloaded() if key.endswith(self.world.tid(SHOP, 3).hex()))
        open_blob_store(self.world.blob_store).remove(lost)

    def arguments(self):
        return self.world.blob_store, "--cluster", self.world.nodes.addresses, "--backup", self.world.backup


class Adopt(Offload, row="blobs adopt"):
    def prepare(self):
        self.offload()

    def arguments(self):
        return self.world.blob_store, "--cluster", self.world.nodes.addresses, "--yes"
