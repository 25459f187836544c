"""Handlers for blob offloading: the offloader's requests, and loads of blobs that may be offloaded."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

from raftstorage.node.datadir.disk_space import DiskWatcher
from raftstorage.node.engine.blob_data.offloading import FENCED, find_defect
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.types import ApplyResult, DatabaseDropped
from raftstorage.node.raft.types import Entry, NotLeader, RoleChange
from raftstorage.node.replica.database import DatabaseDriver
from raftstorage.node.service.reads.blob_store_reader import BlobStoreReader, ObjectUnavailable, Overloaded
from raftstorage.node.service.reads.handlers import Steps, not_found
from raftstorage.node.service.reads.scheduler import ReadScheduler
from raftstorage.node.service.responses import Responder, deny_request
from raftstorage.node.service.session import now
from raftstorage.node.service.validation import invalid
from raftstorage.node.transactions.errors import busy, failure, leadership_lost
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.admin_pb2 import OffloadStatus
from raftstorage.proto.commands import format_command
from raftstorage.proto.offloading import (
    EPOCH_LIMIT,
    MAX_PAGE_KEYS,
    MAX_TEXT_CHARS,
    BlobKey,
    encode_token,
    epoch_key,
    owner_key,
    parse_blob_key,
)
from raftstorage.proto.stores.interface import Missing, StoreError
from raftstorage.proto.util.text import sanitize_text

#: Bytes of a blob per response, if the client does not specify a size.
DEFAULT_BLOB_READ_BYTES = 256 << 10
#: The maximum number of the offloader's commands that are proposed and not yet applied.
MAX_PROPOSALS = 16
#: How long blob uploads wait for a follower to free disk space. This is less than a client's default timeout.
MAX_PACING_SECONDS = 20.0
#: An offloader counts as running for this long after its last report.
OFFLOADER_SILENCE_SECONDS = 600.0
#: How long a client should wait before it asks for an offloaded blob again, or continues an upload.
RETRY_AFTER_MS = 500
#: The same while the store is failing. Many waiting clients must not keep the node busy with retries.
OUTAGE_RETRY_AFTER_MS = 2000
#: The number of bytes of an epoch's object that are read. This is more than a token needs.
EPOCH_READ_BYTES = 256


def check_offload_request(request: pb.Tier) -> pb.Failure | None:
    match request.WhichOneof("action"):
        case None:
            return None
        case "find_unused":
            is_valid = len(request.find_unused.keys) <= MAX_PAGE_KEYS
            return None if is_valid else invalid(f"a request may have at most {MAX_PAGE_KEYS} keys")
        case "list":
            is_valid = not request.list.after or parse_blob_key(request.list.after) is not None
            return None if is_valid else invalid("`after` is not the key of a blob")
    return invalid(defect) if (defect := find_defect(request)) else None


def check_blob_store(request: pb.CheckBlobStore) -> pb.Failure | None:
    return None if request.epoch < EPOCH_LIMIT else invalid(f"the epoch must be less than {EPOCH_LIMIT}")


def has_offloaded_blobs(databases: Databases) -> bool:
    return any(engine.offloading.blobs for engine in databases.engines.values())


def offload_status(databases: Databases, reader: BlobStoreReader) -> OffloadStatus | None:
    """Return the state of blob offloading for a status response, or None if offloading is not in use."""
    state = databases.default.offloading.cluster_state
    if not (reader.location or state.epoch):
        return None
    engines = list(databases.engines.values())  # a scrape calls this in another thread
    parts = [engine.offloading for engine in engines]
    return OffloadStatus(
        location=reader.location,
        blobs=sum(offloading.blobs for offloading in parts),
        bytes=sum(offloading.total_bytes for offloading in parts),
        epoch=state.epoch,
        reported_at=state.reported_at / 1000,
        last_pass_at=state.last_pass_at / 1000,
        last_sweep_at=state.last_sweep_at / 1000,
        halted=state.halted,
        problem=sanitize_text(state.problem, MAX_TEXT_CHARS),
    )


def _read_failure(error: StoreError, *, is_scoped: bool) -> pb.Failure:
    """Return the response to a failed read of an offloaded blob.

    As in the status, a caller with only scoped roles sees neither the store's location nor the store's messages.
    """
    reason: str | StoreError
    if isinstance(error, Missing):
        reason = "its object in the cluster's blob store is missing or unreadable" if is_scoped else error
        repair = format_command("blobs repair --read")
        advice = f"An operator should run `raftstorage blobs verify --read` and `{repair}`"
        return failure(pb.INTERNAL, f"cannot read an offloaded blob: {reason}. {advice}")
    if isinstance(error, Overloaded):
        reason = "too many reads are waiting for the cluster's blob store" if is_scoped else error
        return busy(f"the blob is offloaded, and {reason}", retry_after_ms=RETRY_AFTER_MS)
    if is_scoped:
        reason = "the cluster's blob store did not return it. The node's log has the reason"
    elif isinstance(error, ObjectUnavailable):
        reason = f"the blob store did not return it: {error}. If this lasts, run `raftstorage blobs verify --read`"
    else:
        reason = error
    return busy(f"the blob is offloaded, and {reason}", retry_after_ms=OUTAGE_RETRY_AFTER_MS)


class OffloadHandlers:
    """Handles one database's Tier, CheckBlobStore and LoadBlob requests, and paces its uploads, on the loop.

    Args:
        driver: The database's view of the driver.
        reads: Schedules the reads of the database.
        reader: The node's access to the blob store.
        clock: Returns seconds since the epoch.
        disk: The free space of this node and its peers.
    """

    def __init__(
        self,
        driver: DatabaseDriver,
        reads: ReadScheduler,
        reader: BlobStoreReader,
        clock: Callable[[], float],
        disk: DiskWatcher,
    ) -> None:
        self._driver = driver
        self._reads = reads
        self._reader = reader
        self._clock = clock
        self._disk = disk
        self._full_peers = disk.full_peers
        self._full_since: dict[int, float] = {}  # by node id
        self._proposals: dict[int, tuple[int, Responder]] = {}  # the term and the responder, by log index
        driver.on_others_applied.append(self._on_applied)
        driver.on_role.append(self._on_role_change)

    # ---- pacing uploads ------------------------------------------------------------------------------

    def reject_chunk(self, responder: Responder) -> bool:
        """Reject a blob chunk while a follower is freeing disk space. Returns True if the rejection was sent.

        Writes normally continue while a majority has space. During a large import, however, all disks fill
        together, and the nodes that free the space of offloaded blobs first would fill the last node's disk.
        """
        if not (self._full_peers or self._full_since):
            return False
        current_time = now()
        self._full_since = {node: self._full_since.get(node, current_time) for node in self._full_peers}
        waiting = [node for node, since in self._full_since.items() if current_time - since < MAX_PACING_SECONDS]
        reported = self._driver.engine.offloading.cluster_state.reported_at / 1000
        if not waiting or not reported or self._clock() - reported > OFFLOADER_SILENCE_SECONDS:
            return False
        error = failure(pb.STORAGE_FULL, f"the disk of node {waiting[0]} is nearly full until blobs are offloaded")
        error.retry_after_ms = RETRY_AFTER_MS
        return responder.reject(error)

    # ---- reading blobs -------------------------------------------------------------------------------

    def load_blob(self, request: pb.LoadBlob, responder: Responder) -> None:
        """Serve a byte range of a blob, from this node's disk or from the blob store."""
        session, max_bytes = responder.session, request.max_bytes or DEFAULT_BLOB_READ_BYTES
        data: bytes | BlobKey = b""

        def find(engine: Engine, _request: pb.LoadBlob) -> pb.Event:
            nonlocal data
            try:
                data, size, crc32c = engine.blobs.load_blob(request.oid, request.serial, request.offset, max_bytes)
            except KeyError:
                return not_found(request.oid)
            return pb.Event(blob_data=pb.BlobData(size=size, crc32c=crc32c))

        def respond(event: pb.Event) -> None:
            if isinstance(data, bytes):
                responder(event, data)
            else:
                size = min(max_bytes, event.blob_data.size - request.offset)
                self._read_offloaded(str(data), request.offset, size, event, responder)

        session.schedule_blob_read(lambda: self._reads.read(find, request, respond, session.can_queue_responses))

    def _read_offloaded(self, key: str, offset: int, size: int, event: pb.Event, responder: Responder) -> None:
        def done(result: bytes | StoreError) -> None:
            if isinstance(result, bytes) and len(result) == size:
                responder(event, result)
                return
            error = Missing(f"{self._reader.location}/{key} is too short") if isinstance(result, bytes) else result
            responder.reject(_read_failure(error, is_scoped=responder.session.caller.is_scoped))

        self._reader.read(key, offset, size, responder.session, done)

    def check_blob_store(self, request: pb.CheckBlobStore, responder: Responder) -> None:
        # Followers serve this request too, so the dispatcher has not checked the role.
        if responder.call not in responder.session.allowed:
            responder.reject(deny_request(responder.session, responder.call))
            return

        def done(result: bytes | StoreError) -> None:
            if not request.epoch and isinstance(result, bytes):
                responder(pb.Event(offload=pb.OffloadReply(location=self._reader.location)))
            elif result == encode_token(request.token):
                responder(pb.Event(offload=pb.OffloadReply()))
            elif isinstance(result, bytes | Missing):
                responder.reject(busy(f"its --blob-store {self._reader.location} is not the offloader's store"))
            else:
                responder.reject(busy(str(result)))

        if request.epoch:
            self._reader.read(epoch_key(request.epoch), 0, EPOCH_READ_BYTES, None, done)
        else:
            is_new = not self._driver.engine.offloading.cluster_state.epoch
            self._reader.read(owner_key(1), 0, 1, None, done, may_be_empty=is_new)

    # ---- the offloader's requests --------------------------------------------------------------------

    def handle(self, request: pb.Tier, responder: Responder) -> None:
        """Handle a request of the offloader. Call this only on a ready leader."""
        event = self._state_event()
        match request.WhichOneof("action"):
            case None:
                self._add_databases(event.offload)
            case "find_unused":
                self._reads.read(self._find_unused, request.find_unused, responder)
                return
            case "list":
                self._reads.read(self._list_blobs, request.list, responder, responder.session.can_queue_responses)
                return
            case _:
                self._propose(request, responder)
                return
        responder(event)

    @property
    def _databases(self) -> Databases:
        return self._driver.databases

    def _stamp(self) -> int:
        return int(max(0.0, self._clock()) * 1000)

    def _state_event(self) -> pb.Event:
        membership = self._driver.committed_membership
        reply = pb.OffloadReply(
            state=self._driver.engine.offloading.cluster_state,
            timeline_id=membership.timeline_id,
            past_timeline_ids=membership.past_timeline_ids,
            clock=self._stamp(),
            low_disk_space=self._disk.is_low_on_space() or bool(self._full_peers),
        )
        return pb.Event(offload=reply)

    def _add_databases(self, reply: pb.OffloadReply) -> None:
        for number, engine in self._databases.engines.items():
            offloading = engine.offloading
            reply.databases.add(
                name=self._databases.catalog.rows[number].name if number else "",
                folder=offloading.folder,
                last_tid=engine.last_tid,
                cursor=offloading.cursor,
                min_size=offloading.min_size,
                blobs=offloading.blobs,
                bytes=offloading.total_bytes,
            )

    def _engines_by_folder(self) -> dict[str, Engine]:
        return {engine.offloading.folder: engine for engine in self._databases.engines.values()}

    def _find_unused(self, own: Engine, request: pb.FindUnused) -> Steps:
        """List the keys that have no row, including those of dropped databases, but never a foreign key.

        The response has the epoch from before the first lookup. No object of an earlier epoch can get a row later.
        """
        event, engines = self._state_event(), self._engines_by_folder()
        reply = event.offload
        for name in request.keys:
            if own.state.time_budget.is_spent():
                yield None
                engines = self._engines_by_folder()
            if (key := parse_blob_key(name)) is None:
                continue
            engine = engines.get(key.folder)
            if engine is None or not engine.offloading.uses_object(key):
                reply.unused.append(name)
            elif engine.packs.is_removing:
                reply.is_packing = True
        return event

    def _list_blobs(self, _engine: Engine, request: pb.ListOffloaded) -> Steps:
        event, engine = self._state_event(), self._engines_by_folder().get(request.folder)
        if engine is not None:
            with suppress(DatabaseDropped):  # between two steps
                blobs = yield from engine.offloading.list_blobs(parse_blob_key(request.after), MAX_PAGE_KEYS)
                event.offload.blobs.extend(blobs)
        return event

    def _propose(self, request: pb.Tier, responder: Responder) -> None:
        # Like a pack, a mark is accepted however full the disk is, because it is what frees space.
        if len(self._proposals) >= MAX_PROPOSALS:
            responder.reject(busy("too many requests of offloaders are pending"))
            return
        command = pb.Command(offload=pb.OffloadCommand(request=request, stamp=self._stamp()))
        command.DiscardUnknownFields()  # only the known fields have size limits
        try:
            index = self._driver.propose(command.SerializeToString())
        except NotLeader:
            responder.respond_not_leader()
        else:
            self._proposals[index] = self._driver.term, responder

    def _on_applied(self, entries: Sequence[tuple[Entry, ApplyResult]]) -> None:
        for entry, outcome in entries if self._proposals else ():
            if entry.index not in self._proposals:
                continue
            term, responder = self._proposals.pop(entry.index)
            if entry.term != term:
                responder(leadership_lost())
            elif outcome.rejection not in ("", FENCED):  # a fenced offloader sees the later epoch in the state
                responder.reject(invalid(outcome.rejection))
            else:
                responder(self._state_event())

    def _on_role_change(self, change: RoleChange) -> None:
        """Fail the pending proposals. They may still be committed; the offloader repeats them."""
        proposals, self._proposals = self._proposals, {}
        for _term, responder in proposals.values():
            responder(leadership_lost())
