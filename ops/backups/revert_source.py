"""The backup that `raftstorage revert --backup` reads, and the proof that its oids mean the same objects."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain, islice

from raftstorage.client import BackupStorage, ClientStorage
from raftstorage.client.zodb import POSException
from raftstorage.ops.backups.restore_targets import find_backup
from raftstorage.ops.connect.ancestry import compare_restore_point, read_position
from raftstorage.ops.inspection.log import revisions_of
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.epochs import Ancestry, was_committed_separately
from raftstorage.proto.periods import refuse_doubt
from raftstorage.proto.tids import Z64, next_tid

#: The number of records, from each end of a backup, that are looked up in the database to find common history.
MAX_COMPARED_RECORDS = 1000


class RevertSource:
    """The state at the time `at` in the backup of the database `storage`.

    That state need not be an ancestor of the database: after a point-in-time restore, it can hold later work. An
    oid that was issued after the two diverged may then belong to a different object in each. `force` accepts what
    cannot be verified. Raises CommandError if the two have nothing in common.
    """

    def __init__(self, location: str, at: str, storage: ClientStorage, *, force: bool) -> None:
        archive = find_backup(location, storage.cluster, at)
        archive.check_time(at, refuse_doubt)
        self.backup = BackupStorage(archive.store.name, at=at)
        self._refusal = f"cannot revert from {archive.store.name}"
        self._storage = storage
        self._force = force
        self._positions = archive.manifest.position, read_position(storage.cluster)
        last = self.backup.lastTransaction()
        ancestry = compare_restore_point(archive, archive.latest_state(last), storage.cluster)
        # Objects that the backup has up to this tid are known to be the database's objects.
        self._common_tid = last if ancestry in (Ancestry.ANCESTOR, Ancestry.ASSUMED) else self._find_common_tid()
        if self._common_tid == Z64 and not force:
            raise CommandError(
                f"{self._refusal}: it appears to be a backup of another database, whose object ids belong to "
                "other objects. Nothing was changed. Check --backup and --cluster. `raftstorage backup list` "
                "shows the location of each database's backup"
            )

    def check_identity(self, oids: Iterable[bytes]) -> None:
        """Raise CommandError if one of the backup's `oids` may belong to another object in the database."""
        if self._common_tid in (Z64, self.backup.lastTransaction()):
            return
        for oid in sorted(oids):
            if oid != Z64 and not self._is_same_object(oid):
                raise CommandError(
                    f"{self._refusal}: the database has diverged from it, and may have given the id "
                    f"0x{int.from_bytes(oid):02x} to another object. Nothing was changed. Open the backup in "
                    "Python, and copy the objects with `connection.copy`, which gives them new ids"
                )

    def _is_same_object(self, oid: bytes) -> bool:
        try:
            if self.backup.loadBefore(oid, next_tid(self._common_tid)) is not None:
                return True
            oldest = revisions_of(self._storage, oid)[-1].tid
        except POSException.POSKeyError:  # only one of the two uses the oid
            return True
        may_be_packed = oldest <= self._storage.cluster.limits.packed
        return self._has_revision_in_common(oid, oldest) or (self._force and may_be_packed)

    def _find_common_tid(self) -> bytes:
        """Return the tid of a revision that the backup and the database both have, or Z64 if none is found."""
        ends = self.backup.iterator(self.backup.lastTransaction()), self.backup.iterator()
        records = (record for each in ends for record in islice(chain.from_iterable(each), MAX_COMPARED_RECORDS))
        latest_first = sorted({(each.tid, each.oid) for each in records}, reverse=True)
        return next((tid for tid, oid in latest_first if self._has_revision_in_common(oid, tid)), Z64)

    def _has_revision_in_common(self, oid: bytes, tid: bytes) -> bool:
        if was_committed_separately(*self._positions, tid):
            return False
        try:
            is_reached = tid <= self._storage.lastTransaction()
            return is_reached and self.backup.loadSerial(oid, tid) == self._storage.loadSerial(oid, tid)
        except (POSException.POSKeyError, POSException.ReadConflictError):
            return False
