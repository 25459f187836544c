"""`LocalNode`: direct calls to a node that runs in this process."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from raftstorage.client.cluster.embedded.transport import LocalReplicas, Revision, Serials
from raftstorage.client.cluster.loop import Waiter, run_in_loop
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.util.event_loop import InlineEventLoop


class LocalNode:
    """The node of an embedded database, while this process owns the directory. Thread-safe.

    The node can stop or hand the directory over at any time, so every method may decline. The caller then sends a
    normal request. Records from this node are not cached, because caching costs as much as loading them again.
    """

    def __init__(
        self,
        replicas: LocalReplicas,
        loop: asyncio.AbstractEventLoop,
        call_soon: Callable[[Callable[[], object]], None],
    ) -> None:
        self._replicas = replicas
        self._loop = loop
        self._call_soon = call_soon

    def load(self, oid: bytes, before: bytes) -> Revision | None:
        """Return an object's latest revision before `before`, or None if the caller must use `Cluster.load`."""
        loads = self._replicas.loads()
        return None if loads is None else loads.load(oid, before)

    def load_many(self, oids: Sequence[bytes], before: bytes) -> dict[bytes, tuple[bytes, bytes]]:
        """Return the data and serial, by oid, of the objects that can be read directly."""
        loads = self._replicas.loads()
        return {} if loads is None else loads.load_all(oids, before)

    def vote(self, transaction_id: bytes, body: bytes, written: Serials, checked: Serials) -> bool:
        """Vote on a small transaction without blobs in the calling thread.

        `written` and `checked` map oids to the serials that the transaction expects. Returns False if the caller
        must send the vote with `CommitProtocol.vote` instead.
        """
        stream = self._replicas.local_stream()
        return stream is not None and stream.service.vote(stream.session, transaction_id, body, written, checked)

    def finish(self, transaction_id: bytes, timeout: float) -> pb.Event | None:
        """Commit a voted transaction, and return the response, or None if the node has done nothing.

        Raises OSError if no response arrives. The outcome is then unknown.
        """
        return self._call(partial(self._replicas.finish, transaction_id), timeout)

    def link_blob_file(self, path: Path, blob: pb.Blob, timeout: float) -> bool:
        """Store a file as the upload `blob` by hard-linking it. The file must never be modified afterwards.

        Returns False if the file has to be uploaded instead. Raises OSError if the file cannot be accessed.
        """
        stream = self._replicas.local_stream()
        if stream is None or (name := stream.service.take_file(path)) is None:
            return False
        command = pb.BlobFileCommand(upload_id=blob.upload_id, file=name, size=blob.size, crc32c=blob.crc32c)
        try:
            event = self._call(partial(self._replicas.put_file, command), timeout)
        except OSError:
            return False  # the fallback upload will report the cause
        return event is not None and event.HasField("blob_stored")

    def find_blob(self, oid: bytes, serial: bytes) -> tuple[Path | bytes, int, int] | None:
        """Return a blob's own file or only chunk, its size and its CRC32C, or None if it must be downloaded."""

        def find() -> tuple[Path | bytes, int, int] | None:
            stream = self._replicas.local_stream()
            return None if stream is None else stream.service.find_blob(oid, serial)

        return run_in_loop(find, runs_inline=True)

    def _call(self, send: Callable[[Waiter[pb.Event | None]], None], timeout: float) -> pb.Event | None:
        """Run `send` on the event loop, inline if possible. Raises OSError if no response arrives."""
        waiter: Waiter[pb.Event | None] = Waiter()
        if isinstance(self._loop, InlineEventLoop):
            self._loop.run_inline(partial(send, waiter), self._replicas.interrupt)
        else:
            self._call_soon(partial(send, waiter))
        try:
            return waiter.wait(timeout)
        finally:
            self._replicas.waiters.discard(waiter)
