"""Decides whether a cluster may write to and delete from a blob store.

Two records protect the store. OWNER names the timeline id of the cluster, which tells a restored, recovered or
reinstalled cluster from the original. A clone of all volumes has the same timeline id, and is detected by the
epochs: each epoch has a random token, which is first written to the cluster's log, and then created in the store
if no other cluster has created that epoch. An offloader that finds an epoch in the store that is not in its log
writes HALT, which stops the offloaders of both clusters.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import NamedTuple, NoReturn

from raftstorage.client.errors import ClientDisconnected, ClusterError
from raftstorage.ops.offloading.cluster import Epoch, OffloadClient
from raftstorage.ops.offloading.errors import Halted, OffloadError
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.commands import format_command
from raftstorage.proto.offloading import (
    BLOBS_PREFIX,
    EPOCHS_PREFIX,
    HALT_KEY,
    OWNER_PREFIX,
    SWEEPS_PREFIX,
    encode_token,
    epoch_key,
    owner_key,
    parse_number,
)
from raftstorage.proto.stores.interface import Exists, Missing, Store
from raftstorage.proto.util.text import sanitize_text

#: OWNER, HALT and the epochs are far smaller than this.
MAX_RECORD_BYTES = 4096
#: Follows the token in an epoch's object, unless the offloader that began the epoch created the object. Nodes
#: accept only the plain token as proof that they read the store to which that offloader writes.
COMPLETED_SUFFIX = b"completed\n"
_OWN_NAMES = {HALT_KEY, *(prefix.rstrip("/") for prefix in (BLOBS_PREFIX, EPOCHS_PREFIX, SWEEPS_PREFIX))}

_ADOPT = format_command("blobs adopt")
_REPAIR = format_command("blobs repair")


class Owner(NamedTuple):
    """The content of an OWNER object. Sweeps before `first_epoch` were made for an earlier owner, and are void."""

    timeline_id: str
    first_epoch: int


class Ownership:
    """The relation between a cluster and a blob store. All methods can raise StoreError and ClusterError."""

    def __init__(self, cluster: OffloadClient, store: Store) -> None:
        self._cluster = cluster
        self._store = store

    def _read(self, key: str) -> bytes | None:
        try:
            return self._store.read(key, 0, MAX_RECORD_BYTES)
        except Missing:
            return None

    def owners(self) -> list[Owner]:
        """Return all owners that the store has had, the current one last. This does not trust a listing."""
        owners: list[Owner] = []
        while (content := self._read(key := owner_key(len(owners) + 1))) is not None:
            try:
                fields = json.loads(content)
                owners.append(Owner(str(fields["history"]), int(fields["first_epoch"])))
            except (ValueError, KeyError, TypeError) as error:
                raise OffloadError(
                    f"{self._store.name}/{key} is corrupt ({error!r}). Delete all {OWNER_PREFIX}* objects, and "
                    f"run `{_ADOPT}`"
                ) from error
        return owners

    def _add_owner(self, generation: int, owner: Owner) -> None:
        fields = {"history": owner.timeline_id, "first_epoch": owner.first_epoch}
        self._create(owner_key(generation), json.dumps(fields).encode() + b"\n")

    def _create(self, key: str, content: bytes) -> None:
        """Create an object unless it exists. The caller reads it back, because another writer may have won."""
        with suppress(Exists):
            self._store.create(key, content)

    def _confirm(self) -> pb.OffloadReply:
        reply = self._cluster.confirm()
        if not reply.timeline_id:
            raise ClientDisconnected("the cluster has no timeline id yet, because not all members have connected")
        return reply

    def _require_no_foreign_files(self) -> None:
        foreign = sorted(
            name
            for name in self._store.names()
            if name not in _OWN_NAMES and not name.startswith((".", OWNER_PREFIX)) and name != "lost+found"
        )
        if foreign:
            raise OffloadError(
                f"cannot use {self._store.name} as a blob store: it contains other files, such as "
                f"{sanitize_text(foreign[0])}. Use an empty location"
            )

    def _require_unused(self, state: pb.OffloadState) -> None:
        """Raise OffloadError unless the cluster may claim the store, which has no owner."""
        if state.epoch and not any(database.blobs for database in self._cluster.query().databases):
            raise OffloadError(
                f"{self._store.name} is not this cluster's blob store, which was last at {state.location}. The "
                f"cluster has no offloaded blobs: to use the new location instead, run `{_ADOPT}`"
            )
        if state.epoch:
            raise OffloadError(
                f"{self._store.name} is not this cluster's blob store, which was last at {state.location}. Check "
                f"the location, and that it is mounted. If the store was lost, run `{_REPAIR}` and "
                f"`{_ADOPT}`"
            )
        self._require_no_foreign_files()
        if any(name in _OWN_NAMES for name in self._store.names()) and not self.owners():
            raise OffloadError(
                f"cannot use {self._store.name} as a blob store: it has no owner, but is not empty. Use an empty "
                "location"
            )

    # ---- the offloader's checks ----------------------------------------------------------------------

    def check(self, *, dry_run: bool = False) -> tuple[Epoch, Owner]:
        """Check that this cluster alone uses the store, and return the cluster's epoch and the store's owner.

        This claims an empty store, completes an epoch that was logged but not created, and vetoes another
        cluster, unless `dry_run` is set. Raises Halted or OffloadError if the cluster must not use the store.
        """
        while True:
            reply = self._confirm()
            epoch, owners = Epoch.of(reply.state), self.owners()
            if not owners:
                self._require_unused(reply.state)
                if dry_run:
                    return epoch, Owner(reply.timeline_id, 1)
                self._add_owner(1, Owner(reply.timeline_id, 1))
                owners = self.owners()
            if not any(owner.timeline_id == reply.timeline_id for owner in owners):
                raise self._foreign_store_error(reply, owners)
            if (halt := self._read(HALT_KEY)) is not None:
                self._raise_halted(halt.decode(errors="replace").strip(), dry_run)
            if owners[-1].timeline_id != reply.timeline_id:
                conflict = (
                    f"timeline {owners[-1].timeline_id} has adopted the store, but its previous owner is alive"
                )
            else:
                conflict = self._find_foreign_epoch(epoch, dry_run)
            if not conflict:
                return epoch, owners[-1]
            # Another offloader of this cluster may have begun the epoch after the log was read.
            if Epoch.of(self._confirm().state) == epoch:
                self._veto(conflict, dry_run)

    def _find_foreign_epoch(self, epoch: Epoch, dry_run: bool) -> str:
        """Describe an epoch in the store that is not in the cluster's log, or return "" if there is none."""
        if epoch.number and not self._complete_epoch(epoch, dry_run):
            foreign = epoch.number
        elif self._read(epoch_key(epoch.number + 1)) is not None:
            foreign = epoch.number + 1
        else:
            return ""
        return f"epoch {foreign} was begun by a copy of the cluster, or before the cluster was rolled back"

    def _complete_epoch(self, epoch: Epoch, dry_run: bool = False) -> bool:
        """Create a logged epoch in the store if it is absent. Returns False if it has another token there."""
        key, token = epoch_key(epoch.number), encode_token(epoch.token)
        if (found := self._read(key)) is None and not dry_run:
            for number in range(self._first_absent_epoch(epoch.number), epoch.number + 1):
                self._create(epoch_key(number), token + COMPLETED_SUFFIX)
            found = self._store.read(key, 0, MAX_RECORD_BYTES)
        return found in (token, token + COMPLETED_SUFFIX, None)

    def _first_absent_epoch(self, absent: int) -> int:
        """Return the first of the consecutive absent epochs that end with `absent`.

        An offloader with another location leaves such a gap. A clone could begin its own epochs there unnoticed,
        because an offloader looks only for the epoch that follows its own.
        """
        if absent == 1 or self._read(epoch_key(absent - 1)) is not None:
            return absent
        return min(absent, (self._last_listed_epoch() or absent) + 1)

    def _last_listed_epoch(self) -> int:
        listed = (parse_number(file.name, EPOCHS_PREFIX) or 0 for file in self._store.files(EPOCHS_PREFIX))
        return max(listed, default=0)

    def _veto(self, reason: str, dry_run: bool) -> NoReturn:
        if not dry_run:
            self._create(HALT_KEY, reason.encode() + b"\n")
        self._raise_halted(reason, dry_run)

    def _raise_halted(self, reason: str, dry_run: bool) -> NoReturn:
        message = (
            f"the blob store {self._store.name} is halted: {sanitize_text(reason, 300)}. Blobs can still be read, "
            "but nothing is offloaded or deleted. Stop every other cluster that uses this store for good, and "
            f"then run `{_ADOPT}`"
        )
        if not dry_run:
            with suppress(ClusterError):
                self._cluster.report_halt(message)
        raise Halted(message)

    def _foreign_store_error(self, reply: pb.OffloadReply, owners: list[Owner]) -> OffloadError:
        if any(owner.timeline_id in reply.past_timeline_ids for owner in owners):
            return OffloadError(
                f"the blob store {self._store.name} belongs to the cluster from which this one was restored or "
                f"recovered. If that cluster is gone for good, run `{_ADOPT}`"
            )
        return OffloadError(
            f"the blob store {self._store.name} belongs to another cluster (timeline "
            f"{sanitize_text(owners[-1].timeline_id)}, not {reply.timeline_id}). Give this cluster "
            "a location of its own"
        )

    def begin_epoch(self) -> Epoch:
        """Begin the next epoch, which fences all earlier offloaders. Raises like `check`, or Fenced."""
        epoch, _owner = self.check()
        while True:
            epoch = self._cluster.begin(epoch.number + 1, self._store.name)
            is_created = self._create_epoch(epoch)
            self.check()
            if is_created:
                return epoch

    def _create_epoch(self, epoch: Epoch) -> bool:
        """Create the object of this offloader's epoch. Returns False if another writer has created it first."""
        try:
            # This also proves that the store supports conditional PUT, before anything is offloaded.
            self._store.create(epoch_key(epoch.number), encode_token(epoch.token))
        except Exists:  # possibly from a retry of the same request
            return self.has_token(epoch)
        return True

    def has_token(self, epoch: Epoch) -> bool:
        """Return whether the store has the object that the epoch's own offloader creates."""
        return self._read(epoch_key(epoch.number)) == encode_token(epoch.token)

    # ---- adoption ------------------------------------------------------------------------------------

    def require_related(self) -> None:
        """Raise OffloadError unless the store has no owner, or was owned by this cluster or an ancestor of it."""
        reply, owners = self._confirm(), self.owners()
        epoch = Epoch.of(reply.state)
        if owners:
            if not any(owner.timeline_id in (reply.timeline_id, *reply.past_timeline_ids) for owner in owners):
                raise self._foreign_store_error(reply, owners)
        elif not epoch.number:
            self._require_unused(reply.state)
        else:
            self._require_no_foreign_files()
            has_epochs = any(True for _ in self._store.files(EPOCHS_PREFIX))
            token = encode_token(epoch.token)
            if has_epochs and self._read(epoch_key(epoch.number)) not in (token, token + COMPLETED_SUFFIX):
                raise OffloadError(
                    f"the blob store {self._store.name} has no owner, and its epochs are not this cluster's. "
                    "Check the location"
                )

    def adopt(self) -> Epoch:
        """Make this cluster the owner, void the pending sweeps, and remove HALT. Returns the new epoch.

        Any other cluster that still uses the store will veto this again. If the method fails, it can be repeated.
        """
        self.require_related()
        reply, generation = self._confirm(), len(self.owners()) + 1
        if reply.state.epoch:
            # Leave no gap in the epochs, because an offloader looks only for the epoch that follows its own.
            self._complete_epoch(Epoch.of(reply.state))
        number = max(reply.state.epoch, self._last_listed_epoch()) + 1
        while self._read(epoch_key(number)) is not None:  # the listing may be stale
            number += 1
        owner = Owner(reply.timeline_id, number)
        self._add_owner(generation, owner)
        if self.owners()[generation - 1 :] != [owner]:
            raise OffloadError(
                f"another cluster has adopted {self._store.name} at the same time. Stop that cluster"
            )
        epoch = self._cluster.begin(number, self._store.name)
        if not self._complete_epoch(epoch):
            raise OffloadError(f"another cluster has just begun an epoch in {self._store.name}. Stop that cluster")
        if self._read(HALT_KEY) is not None:  # a store that refuses deletions also refuses a needless one
            self._store.remove(HALT_KEY)
        return epoch
