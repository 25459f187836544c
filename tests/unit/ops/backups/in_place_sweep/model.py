"""An application that writes to all databases, and the model of what they must contain.

The model learns only what the application has committed. It never reads a backup or a restore's plan.
"""

from contextlib import ExitStack, suppress
from pathlib import Path

from raftstorage.client import ClientStorage
from raftstorage.client.cluster.calls import admin
from raftstorage.proto.tids import Z64
from ZODB.Connection import TransactionMetaData
from ZODB.POSException import ConflictError, POSKeyError

from tests.simulation.lifecycle.model import BLOB, read_reachable
from tests.simulation.records import encode_reference, unwrap, wrap

#: The objects of each database, named after what happens to them once the backup has been made. An object has a
#: blob if its name starts with "blob". The root refers to the others.
SAVED = (
    "untouched",
    "changed",
    "changed back",
    "unlinked",
    "blob changed before a pack",
    "blob changed after a pack",
    "changed during the preview",
    "changed during the restore",
    "blob changed during the restore",
)
OIDS = {name: number.to_bytes(8) for number, name in enumerate(("root", *SAVED, "created later"))}
#: Less than the time after which a hold expires, so that a commit fails if a restore keeps its hold.
WAIT_SECONDS = 5.0


class Application:
    """Each commit changes the same objects in all databases, which have different data.

    Attributes:
        commits: By tid, the data that each acknowledged commit has written, by database and oid.
        saved_tid: The first commit, which creates the state to restore.
    """

    def __init__(self, locations, directory):
        self.storages = {
            name: ClientStorage(location, wait_timeout=WAIT_SECONDS, blob_dir=directory / f"blobs-{name}")
            for name, location in locations.items()
        }
        for storage in self.storages.values():
            assert [Z64, *(storage.new_oid() for _ in range(len(OIDS) - 1))] == list(OIDS.values())
        self.commits = {}
        self.saved_tid = self.commit("saved", *SAVED, links=SAVED)

    def commit(self, version, *names, links=None):
        """Write a `version` of the named objects, and of the root if `links` is given. Returns the tid."""
        texts = {OIDS[name]: f"{name}, {version}".encode() for name in names}
        if links is not None:
            texts[Z64] = b"root " + b"".join(encode_reference(OIDS[name]) for name in links)
        changes = {
            database: {oid: text + f" in {database}".encode() for oid, text in texts.items()}
            for database in self.storages
        }
        extension = {"version": version}  # storages that share this object commit jointly
        work = {database: TransactionMetaData(extension=extension) for database in self.storages}
        with ExitStack() as stack:
            for database, storage in self.storages.items():
                storage.catch_up()
                storage.tpc_begin(work[database])
                stack.callback(storage.tpc_abort, work[database])
                for oid, data in changes[database].items():
                    _store(storage, oid, data, work[database])
                storage.tpc_vote(work[database])
            (tid,) = {storage.tpc_finish(work[database]) for database, storage in self.storages.items()}
        self.commits[tid] = changes
        return tid

    def pack(self, database):
        cluster = self.storages[database].cluster
        admin.pack(cluster, cluster.read_point(), collect=True)

    def interfere(self):
        """Change an object that the restore writes anyway, and others that it must now add to its plan."""
        with suppress(ConflictError):  # the commit has waited for the restore
            self.commit("interfering", "changed", "changed during the restore", "blob changed during the restore")

    def read(self):
        """Return the reachable objects of each database."""
        return {database: _read(storage) for database, storage in self.storages.items()}

    def predict(self, restored_after):
        """Return what `read` must find if a restore has committed right after that tid. None means no restore."""
        objects = {database: {} for database in self.storages}
        history = sorted(self.commits)
        if restored_after is not None:
            history.insert(sum(tid <= restored_after for tid in history), self.saved_tid)
        for tid in history:
            for database, changes in self.commits[tid].items():
                objects[database] |= changes
        return {database: read_reachable(each.__getitem__) for database, each in objects.items()}


def _store(storage, oid, data, work):
    serial = Z64
    with suppress(POSKeyError):
        serial = storage.getTid(oid)
    if data.startswith(BLOB):
        path = Path(storage.temporaryDirectory(), oid.hex())
        path.write_bytes(data)
        storage.storeBlob(oid, serial, wrap(data), str(path), "", work)
    else:
        storage.store(oid, serial, wrap(data), "", work)


def _read(storage):
    def load(oid):
        record, serial = storage.load(oid)
        data = unwrap(record)
        if data.startswith(BLOB):
            assert Path(storage.loadBlob(oid, serial)).read_bytes() == data
        return data

    storage.catch_up()
    return read_reachable(load)
