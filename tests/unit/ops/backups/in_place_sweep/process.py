"""An in-place restore as a simulated process, which finds its own steps and can be frozen at any of them."""

from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.stores import BackupError, DirectoryStore, Unavailable
from raftstorage.client.cluster import Cluster
from raftstorage.client.errors import ClusterError
from raftstorage.ops.backups.backup_set import RestorePoint
from raftstorage.ops.backups.in_place import restore_in_place
from raftstorage.proto import storage_pb2 as pb

from tests.simulation.sites import threads

#: Longer than an election.
TIMEOUT_SECONDS = 6.0
STORE_LATENCY_SECONDS = 0.001
#: The kind of a step starts with "store", or with the role that the request needs.
STORE_STEP, WRITER_STEP = "store: ", "writer: "


class RestoreProcess:
    """Restores each database from its directory in `backups`. A step is a request to a node or a call to a store.

    The process freezes if `on_step(kind)` returns events, with its request already on the way.

    Attributes:
        has_ended: Whether the restore has returned `tid`, has raised `error`, or was killed.
        fails_store_call: Set this while the process is frozen, to fail the store's call that is in progress.
    """

    def __init__(self, name, programs, cluster, backups, confirm, on_step):
        self.name, self.has_ended = name, False
        self.tid = self.error = None
        self.fails_store_call = False
        self._cluster, self._on_step = cluster, on_step
        self._events, self._waiting = [], threads.WaitQueue()
        self._program = programs.start(name, cluster, lambda: self._run(backups, confirm))

    def wait_for_events(self):
        """Wait until the process freezes, and return the step's kind and events. Returns None after the end."""
        self._waiting.until(lambda: self._events or self.has_ended)
        return self._events.pop(0) if self._events and not self.has_ended else None

    def resume(self):
        self._program.loop.paused = False

    def kill(self):
        self._program.end()
        self.has_ended = True

    def _run(self, backups, confirm):
        pairs = []
        for database, directory in backups.items():
            archive = Archive(_ObservedStore(DirectoryStore(directory), self._on_store_call))
            target = Cluster(
                self._cluster.locate(database),
                name="restore",
                wait_timeout=TIMEOUT_SECONDS,
                commit_timeout=TIMEOUT_SECONDS,
            )
            target.open(timeout=TIMEOUT_SECONDS)
            pairs.append((RestorePoint(database, archive, archive.manifest.last), target))
        self._cluster.network.observers[self.name] = lambda request: self._record_step(_describe(request))
        try:
            self.tid = restore_in_place(pairs, confirm).tid
        except (BackupError, ClusterError) as error:
            self.error = error
        self.has_ended = True
        self._waiting.wake()
        threads.Event().wait()  # an exit would end a hold that the restore has not released

    def _on_store_call(self, method):
        if self.name not in self._cluster.network.observers:
            return
        is_frozen = self._record_step(STORE_STEP + method)
        threads.sleep(STORE_LATENCY_SECONDS)
        if is_frozen and self.fails_store_call:
            self.fails_store_call = False
            raise Unavailable("the store does not respond")

    def _record_step(self, kind):
        """Record a step, and return whether the process freezes at it."""
        if self.has_ended or not (events := self._on_step(kind)):
            return False
        self._program.loop.paused = True
        self._events.append((kind, events))
        self._waiting.wake()
        return True


class _ObservedStore:
    """Calls `on_call` with the name of each method of `store` before that method runs."""

    def __init__(self, store, on_call):
        self._store, self._on_call = store, on_call

    def __getattr__(self, name):
        found = getattr(self._store, name)

        def call(*arguments, **options):
            self._on_call(name)
            return found(*arguments, **options)

        return call if callable(found) else found


def _describe(request):
    """Return a request's role, its type, and its flags, which distinguish a hold from its release."""
    kind = request.WhichOneof("call")
    role = request.DESCRIPTOR.fields_by_name[kind].GetOptions().Extensions[pb.needs]
    flags = (field.name for field, value in getattr(request, kind).ListFields() if value is True)
    return " ".join([f"{role}:", kind, *flags])
