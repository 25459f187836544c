"""Exports, imports and copies object graphs, in ZODB's export format.

A file starts with "ZEXP" and ends with END. Each object is written as its oid, the size of its record (8 bytes)
and the record. A blob's record is followed by BLOB, the size of its file (8 bytes) and the file's contents.

The first object in the file is the root of the exported graph. An import gives every object a new oid.
"""

from __future__ import annotations

import logging
import os
import shutil
import tempfile
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path
from typing import IO, Any

from persistent import Persistent
from raftstorage.client.objects.error_context import format_error
from raftstorage.client.objects.indexes.update import IndexingConnection
from raftstorage.client.objects.interfaces import DatabaseContext, ObjectReader, ObjectWriter
from raftstorage.client.objects.records.conflict_resolution import PersistentReference, dump_record
from raftstorage.client.objects.records.graph import traverse
from raftstorage.client.objects.records.index_state import attributes_in, pop_index_state
from raftstorage.client.objects.records.kinds import is_blob, is_collection_record
from raftstorage.client.objects.records.serialize import Unpickler
from raftstorage.client.zodb import Broken, POSException
from raftstorage.proto.records import references

log = logging.getLogger(__name__)

BEGIN, BLOB, END = b"ZEXP", b"\0BLOBSTART", b"\xff" * 16
#: A copy that is larger than this is buffered in a temporary file.
MAX_MEMORY_BYTES = 1 << 20

File = str | os.PathLike[str] | IO[bytes]
#: Maps the oid in a weak reference to `(oid,)` or `(oid, database)` if its target is not copied, or else to None.
FindOriginal = Callable[[bytes], tuple[Any, ...] | None]


def export(connection: ObjectWriter, start: Persistent, file: File) -> set[bytes]:
    """Implement `Connection.export`, and return the oids of the exported objects."""
    require_persistent(start)
    connection.flush()  # include uncommitted changes, and assign oids to new objects
    if start._p_jar is not connection:
        raise ValueError("cannot export an object that does not belong to this connection: add it first")
    written: set[bytes] = set()

    def write(out: IO[bytes], oid: bytes) -> list[bytes]:
        try:
            record, serial = connection.load(oid)
        except KeyError:
            log.warning("skipping object 0x%s in the export: it is referenced but does not exist", oid.hex())
            return []
        written.add(oid)
        out.write(oid + len(record).to_bytes(8) + record)
        if is_blob(record, connection.db().classes):
            with Path(connection.blob_path(oid, serial)).open("rb") as data:
                out.write(BLOB + os.fstat(data.fileno()).st_size.to_bytes(8))
                shutil.copyfileobj(data, out)
        return references(record)

    with _open_file(file, "wb") as out:
        out.write(BEGIN)
        traverse([start._p_oid], partial(write, out), connection)
        out.write(END)
    return written


def import_(connection: IndexingConnection, file: File, find_original: FindOriginal = lambda oid: None) -> Any:
    """Implement `Connection.import_`. See `rewrite_record` for `find_original`."""
    changes = connection.changes()
    before = changes.savepoint(is_implicit=True)
    oids: dict[bytes, bytes] = {}
    collections = []  # imported collections: their indexes contain old oids and must be rebuilt

    def map_oid(oid: bytes) -> bytes:
        if oid not in oids:
            oids[oid] = changes.allocate_oid()
        return oids[oid]

    try:
        with _open_file(file, "rb") as source:
            if source.read(len(BEGIN)) != BEGIN:
                raise POSException.ExportError("Invalid export header")
            while (head := _read_exactly(source, 16)) != END:
                record = _read_exactly(source, int.from_bytes(head[8:]))
                path = _read_blob_to_file(connection, source) if is_blob(record, connection.db().classes) else None
                oid = map_oid(head[:8])
                changes.put(oid, rewrite_record(record, connection, map_oid, find_original, is_copy=True), path)
                if is_collection_record(record, connection.db().classes):
                    collections.append(oid)
        for oid in collections:
            connection.indexing.collection(int.from_bytes(oid)).reindex()
    except BaseException:
        before.rollback()
        raise
    if not oids:
        raise POSException.ExportError("the export file contains no objects")
    return connection.get(next(iter(oids.values())))


def copy(connection: IndexingConnection, start: Persistent) -> Any:
    """Implement `Connection.copy`."""
    require_persistent(start)
    source: Any = start._p_jar
    if source is None:
        raise ValueError("cannot copy an object that is not in a database")
    with tempfile.SpooledTemporaryFile(MAX_MEMORY_BYTES, prefix="raftstorage-copy-") as file:
        if hasattr(source, "exportFile"):  # a ZODB connection
            source.exportFile(start._p_oid, file)
            file.seek(0)
            return import_(connection, file)
        copied = export(source, start, file)
        file.seek(0)
        return import_(connection, file, partial(_find_original, source.db(), connection.db(), copied))


def _find_original(
    source: DatabaseContext, target: DatabaseContext, copied: set[bytes], oid: bytes
) -> tuple[Any, ...] | None:
    if oid in copied:
        return None
    if source is target:
        return (oid,)
    return (oid, source.database_name) if target.databases.get(source.database_name) is source else None


def require_persistent(start: object) -> None:
    """Raise TypeError if `start` is not a persistent object."""
    if not hasattr(start, "_p_jar"):
        raise TypeError(
            f"a {type(start).__name__} is not persistent, but is stored inside the object that holds "
            "it. Pass that object instead, or use copy.deepcopy if the value refers to no persistent "
            "objects"
        )


def _open_file(file: File, mode: str) -> AbstractContextManager[IO[bytes]]:
    return Path(file).open(mode) if isinstance(file, str | os.PathLike) else nullcontext(file)


def _read_exactly(source: IO[bytes], size: int) -> bytes:
    data = source.read(size) if size < 1 << 62 else b""
    if len(data) != size:
        raise POSException.ExportError("Truncated export file")
    return data


def _read_blob_to_file(connection: ObjectReader, source: IO[bytes]) -> str:
    if _read_exactly(source, len(BLOB)) != BLOB:
        raise POSException.ExportError("invalid export file: a blob record is not followed by its data")
    remaining = int.from_bytes(_read_exactly(source, 8))
    where = connection.snapshot.storage.temporaryDirectory()
    with tempfile.NamedTemporaryFile(dir=where, prefix="import-", delete=False) as file:
        try:
            while remaining:
                remaining -= file.write(_read_exactly(source, min(remaining, MAX_MEMORY_BYTES)))
        except BaseException:
            Path(file.name).unlink()
            raise
    return file.name


# ---- records ---------------------------------------------------------------------------------------------------


class _Reference(PersistentReference):
    """A placeholder that can be a key of a mapping or an item of a set."""

    __eq__, __hash__ = object.__eq__, object.__hash__  # type: ignore[assignment]


def rewrite_record(
    record: bytes,
    connection: ObjectReader,
    map_oid: Callable[[bytes], bytes] = lambda oid: oid,
    find_original: FindOriginal = lambda oid: None,
    *,
    is_copy: bool = False,
) -> bytes:
    """Return `record` with current class names, and with the oids of its references mapped by `map_oid`.

    A weak reference keeps its target if `find_original` returns one.

    If `is_copy` is true, the index state is removed, because a copy belongs to no collection. Raises ExportError
    if the record cannot be rewritten.
    """

    def refer(reference: Any) -> _Reference:
        if type(reference) is not list:
            oid, *cls = reference if type(reference) is tuple else (reference,)
            if type(oid) is str:  # Python 2 pickled oids as `str`
                oid = oid.encode("ascii")
            return _Reference((map_oid(oid), cls[0]) if cls else map_oid(oid))
        if len(reference) == 1:
            reference = ["w", (reference[0],)]
        kind, parts = reference
        if kind == "w" and len(parts) == 1:
            parts = find_original(parts[0]) or (map_oid(parts[0]),)
        return _Reference([kind, parts])

    unpickler = Unpickler(record, connection.db().classes.find, refer)
    try:
        meta = unpickler.load()
        if type(meta) is tuple:
            meta = _class_reference(meta[0]), meta[1]
        elif _class_reference(meta) is not meta:
            meta = _class_reference(meta), None
        state = unpickler.load()
        if is_copy:
            pop_index_state(attributes_in(state))
        return dump_record(meta, state)
    except Exception as error:
        raise POSException.ExportError(f"cannot rewrite a record: {format_error(error)}") from error


def _class_reference(cls: Any) -> Any:
    """Return `(module, name)` for a missing class, and any other class unchanged."""
    return (cls.__module__, cls.__name__) if isinstance(cls, type) and issubclass(cls, Broken) else cls
