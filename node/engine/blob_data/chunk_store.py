"""Storage of the blob chunks of one database.

A large chunk stays in the log segment it was written to; the engine hard-links that segment instead of copying the
bytes. This requires feature level LINKED_BLOBS_LEVEL. Other chunks are copied into the key-value store. The
choice is local to each node and does not affect replicated state.

A single-node cluster can also store a blob in a dedicated file (feature level BLOB_FILES_LEVEL). The log entry
then contains only the file's name, so the node must compact the log past that entry before other members join.
"""

from __future__ import annotations

import os
from pathlib import Path

import google_crc32c
from raftstorage.node.engine.blob_data.linked_files import LinkedFiles, read_extent
from raftstorage.node.engine.schema import (
    BLOB_FILES_FORMAT,
    FileExtent,
    blob_key,
    read_file_extent,
    seal,
    seal_dedicated_file,
    split_into_chunks,
    unseal,
)
from raftstorage.node.engine.state import EngineState
from raftstorage.node.engine.store.kv import Change, DeleteRange
from raftstorage.node.engine.types import EngineError, classify_failure
from raftstorage.proto import BLOB_CHUNK_BYTES, BLOB_FILES_LEVEL, LINKED_BLOBS_LEVEL

#: Smaller chunks are copied into the store, because they do not justify retaining a whole log segment.
MIN_LINKED_CHUNK_BYTES = 64 << 10
#: Only a blob with more chunks is deleted by ranges. After each range deletion, the next read sorts all range
#: deletions in RocksDB's memtable again, which takes quadratic time overall.
MAX_SINGLY_DELETED_CHUNKS = 64


class ChunkStore:
    """Stores the chunks of each blob under the blob's number, in the store or in a linked file."""

    #: Size of every chunk except the last chunk of an upload. The simulator uses smaller chunks.
    blob_chunk_bytes = BLOB_CHUNK_BYTES
    min_linked_chunk_bytes = MIN_LINKED_CHUNK_BYTES

    def __init__(self, state: EngineState, linked_files: LinkedFiles) -> None:
        self._state = state
        self._linked_files = linked_files
        #: Newly linked dedicated files whose references are not in the store yet.
        self.new_files: list[str] = []

    def reload(self) -> None:
        """Discard the pending work of the previous store."""
        self.new_files = []

    def put_chunks(self, number: int, size: int, data: bytes, index: int, entry: bytes) -> list[Change]:
        """Return the changes that append `data` to blob `number`, which has `size` bytes so far.

        `entry` is the content of the log entry at `index`, and contains `data`.
        """
        chunk, partial_bytes = divmod(size, self.blob_chunk_bytes)
        if not partial_bytes and (extents := self._link_chunks(data, index, entry)):
            return [("kept", blob_key(number, at), extent.sealed()) for at, extent in enumerate(extents, chunk)]
        changes: list[Change] = []
        if data and partial_bytes:  # Fill up the partial last chunk first.
            data = self.read_chunk(number, chunk) + data
            changes.append(("kept", blob_key(number, chunk), None))
        for at, each in enumerate(split_into_chunks(data, self.blob_chunk_bytes), chunk):
            changes.append(("blobs", blob_key(number, at), seal(each)))
        return changes

    def _link_chunks(self, data: bytes, index: int, entry: bytes) -> list[FileExtent]:
        """Link the log segment that contains `data`, and return the location of each chunk of `data`.

        Returns an empty list if `data` must be copied.
        """
        if len(data) < self.min_linked_chunk_bytes or not self._state.supports_level(LINKED_BLOBS_LEVEL):
            return []
        location = self._linked_files.link_entry(index)
        if location is None:
            return []
        at = entry.find(data[:32])
        # Searching for a short prefix of `data` is fast. Search for all of `data` only if the prefix matched at
        # the wrong offset.
        if not entry.startswith(data, at):
            at = entry.index(data)
        file, offset = location
        size = self.blob_chunk_bytes
        return [
            FileExtent(file, offset + at + number * size, len(chunk), int(google_crc32c.value(chunk)))
            for number, chunk in enumerate(split_into_chunks(data, size))
        ]

    # ---- dedicated files -----------------------------------------------------------------------------

    @property
    def has_dedicated_files(self) -> bool:
        """Whether the log may contain BlobFileCommands, which refer to local files that other nodes lack."""
        return self._state.shared.format >= BLOB_FILES_FORMAT

    def enable_dedicated_files(self) -> bool:
        """Raise the database format so that the log may refer to dedicated blob files.

        The change takes effect once it is flushed; older releases then refuse to open the database. Returns False
        if the software of a member does not support dedicated files.
        """
        if not self._state.supports_level(BLOB_FILES_LEVEL):
            return False
        self._state.shared.format = max(self._state.shared.format, BLOB_FILES_FORMAT)
        self._state.store.write([self._state.as_change()])
        return True

    def link_dedicated_file(self, path: Path) -> bytes | None:
        """Link a blob file durably into the database, and return the name to use in a BlobFileCommand.

        This may be called from any thread. Returns None if the file cannot be linked and must be uploaded instead.
        Raises OSError if the file cannot be synced.
        """
        name = os.urandom(16)
        return name if self._state.store.blob_files.link_file(path, name.hex()) else None

    def put_file(self, number: int, file: bytes, size: int, crc32c: int) -> Change:
        """Return the change that assigns a dedicated file to blob `number`.

        Raises EngineError if the file is missing or has the wrong size.
        """
        name = file.hex()
        try:
            last = self._state.store.blob_files.read(name, size - 1, 2)
        except OSError as error:
            raise classify_failure(error, f"cannot read blob file: {error}") from error
        if len(last) != 1:
            raise EngineError(f"blob file {name} does not have the expected size of {size} bytes")
        self.new_files.append(name)
        return ("kept", blob_key(number), seal_dedicated_file(file, size, crc32c))

    def confirm_new_files(self) -> None:
        """Register the new dedicated files, after the references to them have been written to the store."""
        while self.new_files:
            self._state.store.blob_files.register(self.new_files.pop())

    def dedicated_file(self, number: int) -> FileExtent | None:
        """Return the dedicated file of blob `number`, or None if the blob is stored in chunks."""
        if self._state.shared.format < BLOB_FILES_FORMAT:
            return None
        key = blob_key(number)
        sealed = self._state.store.get("kept", key)
        return None if sealed is None else read_file_extent(key, sealed)

    def read_range(self, file: FileExtent, offset: int, length: int) -> bytes:
        """Read a byte range of a dedicated file.

        The data is not verified: the checksum covers the whole blob, so only a reader of the whole blob can check
        it.
        """
        name = file.file.hex()
        try:
            data = self._state.store.blob_files.read(name, offset, min(length, file.length - offset))
        except OSError as error:
            raise classify_failure(error, f"cannot read blob file: {error}") from error
        if len(data) != min(length, file.length - offset):
            raise EngineError(f"blob file {name} is corrupt: it is shorter than the expected {file.length} bytes")
        return data

    # ---- chunks --------------------------------------------------------------------------------------

    def read_chunk(self, number: int, chunk: int) -> bytes:
        """Return one chunk of a blob. Raises EngineError if the chunk is missing or corrupt."""
        key = blob_key(number, chunk)
        sealed = self._state.store.get("blobs", key)
        if sealed is not None:
            return unseal("blobs", key, sealed)
        if (file := self.dedicated_file(number)) is not None:
            return self.read_range(file, chunk * self.blob_chunk_bytes, self.blob_chunk_bytes)
        return read_extent(self._state.store.blob_files, key, self._state.require("kept", key))

    def plan_deletion(self, number: int, size: int) -> list[Change]:
        """Return the changes that delete a local blob of `size` bytes, but not its reference count."""
        if self.dedicated_file(number) is not None:
            return [("kept", blob_key(number), None)]
        chunks = -(-size // self.blob_chunk_bytes)
        if chunks > MAX_SINGLY_DELETED_CHUNKS:
            end = DeleteRange(blob_key(number + 1))
            return [("blobs", blob_key(number, 0), end), ("kept", blob_key(number), end)]
        # Delete only keys that exist, because `compaction.space_needed` expects each deletion to free an item.
        keys = [blob_key(number, chunk) for chunk in range(chunks)]
        extents = zip(keys, self._state.store.get_many("kept", keys), strict=True)
        return [("blobs" if extent is None else "kept", key, None) for key, extent in extents]
