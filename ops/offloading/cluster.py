"""The offloader's requests to a cluster."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from raftstorage.client.cluster.cluster import Cluster
from raftstorage.client.errors import RequestRefused
from raftstorage.client.routing.relays import has_untried_path
from raftstorage.client.routing.retry import Call
from raftstorage.ops.offloading.errors import Fenced, NodeCannotRead, OffloadError
from raftstorage.ops.supervision import report_progress
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.offloading import MAX_TEXT_CHARS, TOKEN_BYTES, BlobKey
from raftstorage.proto.util.text import sanitize_text

#: How long to wait for a node to read the blob store. This exceeds the node's own timeout.
CHECK_TIMEOUT_SECONDS = 10.0
PACK_POLL_SECONDS = CONNECT_POLL_SECONDS = 0.2


class Epoch(NamedTuple):
    """An offloader's right to mark blobs. Each new epoch fences the offloaders of the earlier epochs."""

    number: int
    token: bytes

    @classmethod
    def of(cls, state: pb.OffloadState) -> Epoch:
        return cls(state.epoch, state.token)


class OffloadedBlob(NamedTuple):
    """A blob that the cluster expects in the blob store."""

    key: BlobKey
    size: int
    crc32c: int


class OffloadClient:
    """Sends `Tier` requests on one connection to a database.

    All methods raise OffloadError if the cluster refuses the request, and the errors of `Cluster.call_leader`.
    Those that take an epoch raise Fenced if the epoch is no longer the cluster's.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.connection = cluster

    def _call(self, request: pb.Tier, epoch: Epoch | None = None) -> pb.OffloadReply:
        if epoch is not None:
            request.epoch, request.token = epoch
        try:
            reply = self.connection.call_leader(Call("tier", request))[0].offload
        except RequestRefused as refused:
            raise OffloadError(f"the cluster refused the request: {refused.failure.message}") from refused
        if epoch is not None and Epoch.of(reply.state) != epoch:
            raise Fenced(
                f"another offloader has taken over: the cluster is in epoch {reply.state.epoch}, and this "
                f"offloader had epoch {epoch.number}. Run one offloader per cluster"
            )
        return reply

    def query(self, epoch: Epoch | None = None) -> pb.OffloadReply:
        """Return the state and the databases. The reply is stale if it comes from a deposed leader."""
        return self._call(pb.Tier(), epoch)

    def confirm(self) -> pb.OffloadReply:
        """Return the state without the databases. The reply is never stale."""
        return self._call(pb.Tier(confirm=True))

    def begin(self, number: int, location: str) -> Epoch:
        """Begin the epoch `number` with a new token."""
        epoch = Epoch(number, os.urandom(TOKEN_BYTES))
        self._call(pb.Tier(begin=sanitize_text(location, MAX_TEXT_CHARS)), epoch)
        return epoch

    def mark(self, epoch: Epoch, mark: pb.MarkOffloaded) -> None:
        """Record that blobs of this connection's database are in the store. The nodes then delete them."""
        self._call(pb.Tier(mark=mark), epoch)

    def report(
        self, epoch: Epoch, *, has_finished_pass: bool = False, has_finished_sweep: bool = False, problem: str = ""
    ) -> None:
        report = pb.OffloaderReport(
            has_finished_pass=has_finished_pass,
            has_finished_sweep=has_finished_sweep,
            problem=sanitize_text(problem, MAX_TEXT_CHARS),
        )
        self._call(pb.Tier(report=report), epoch)

    def report_halt(self, reason: str) -> None:
        self._call(pb.Tier(report=pb.OffloaderReport(halted=True, problem=sanitize_text(reason, MAX_TEXT_CHARS))))

    def find_unused(self, epoch: Epoch | None, keys: Sequence[str]) -> set[str]:
        """Return the keys, among at most MAX_PAGE_KEYS, of the objects that hold no blob of any database.

        For the objects of epochs before `epoch`, the answer is final: the node that responds has applied the
        beginning of `epoch`, and thus every mark of an earlier epoch that will ever be applied.
        """
        return set(self._call(pb.Tier(find_unused=pb.FindUnused(keys=keys)), epoch).unused)

    def list_blobs(self, folder: str) -> Iterator[OffloadedBlob]:
        """Yield the offloaded blobs of a database in the order of their keys."""
        after = ""
        while page := self._call(pb.Tier(list=pb.ListOffloaded(folder=folder, after=after))).blobs:
            for each in page:
                key = BlobKey(folder, each.epoch, each.oid, each.serial)
                yield OffloadedBlob(key, each.size, each.crc32c)
            after = str(key)

    def find_needed(self, keys: Sequence[str]) -> set[str]:
        """Return the keys of the objects that a database needs. Waits while the leader removes packed data."""
        self.confirm()
        while True:
            reply = self._call(pb.Tier(find_unused=pb.FindUnused(keys=keys)))
            if not reply.is_packing:
                return set(keys) - set(reply.unused)
            report_progress()
            time.sleep(PACK_POLL_SECONDS)

    def require_readers(self, epoch: Epoch) -> None:
        """Check that every reachable node reads the store that has this epoch. Raises NodeCannotRead if not.

        A node that is down does not stop the offloader, because the disks of the other nodes would fill.
        """
        self._check_nodes(pb.CheckBlobStore(epoch=epoch.number, token=epoch.token))

    def reader_locations(self) -> dict[str, str]:
        """Return each reachable node's store by address. Raises NodeCannotRead if a node cannot read its store."""
        return {address: reply.location for address, reply in self._check_nodes(pb.CheckBlobStore()).items()}

    def _list_reachable_nodes(self) -> list[str]:
        """Return the connected nodes. Waits for nodes that are still being dialled, which may be up."""
        table, deadline = self.connection.context.table, time.monotonic() + CHECK_TIMEOUT_SECONDS

        def list_when_settled() -> list[str] | None:
            if time.monotonic() < deadline and any(has_untried_path(table, r) for r in table.replicas.values()):
                return None
            return [replica.address for replica in table.connected()]

        while (addresses := self.connection.run_in_loop(list_when_settled)) is None:
            time.sleep(CONNECT_POLL_SECONDS)
        return addresses

    def _check_nodes(self, request: pb.CheckBlobStore) -> dict[str, pb.OffloadReply]:
        call, addresses = Call("check_blob_store", request), self._list_reachable_nodes()
        deadline = time.monotonic() + CHECK_TIMEOUT_SECONDS
        replies = {}
        for address, waiter in [(address, self.connection.post(address, call)) for address in addresses]:
            with suppress(TimeoutError):
                event = waiter.wait(max(0.0, deadline - time.monotonic()))
                if event is None:
                    continue
                if event.HasField("failure"):
                    raise NodeCannotRead(f"{address} could not serve offloaded blobs: {event.failure.message}")
                replies[address] = event.offload
        if not replies:
            raise NodeCannotRead("no node has confirmed that it can read the blob store")
        return replies
