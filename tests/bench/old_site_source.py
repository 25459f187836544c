"""Writes a Data.fs and a blob directory that resemble a ten-year-old site.

    python -m tests.bench.old_site_source DIRECTORY OBJECTS

A million objects come with 150,000 transactions, 1.3 million records and 50,000 blobs of 2 to 50 kB. Three hot
objects have 50,000 revisions each. The graph is root -> top -> folders -> buckets -> documents -> 19 parts, one of
which is a blob. The last transaction unlinks one folder in five. A few references dangle, and a few blobs
are lost.

That resembles a packed site. With an edit interval, it also has the scattered edits of an unpacked Plone site, in
the shares that `plone_scatter.py` has measured. Every transaction of that many documents carries their edits.

Every record is a real pickle, but is written directly, because committing through ZODB is much slower.
"""

from __future__ import annotations

import json
import random
import struct
import time
from array import array
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from pathlib import Path
from typing import BinaryIO

from persistent.TimeStamp import TimeStamp
from ZODB.FileStorage import packed_version
from ZODB.FileStorage.format import DATA_HDR, DATA_HDR_LEN, TRANS_HDR, TRANS_HDR_LEN

from tests.bench.harness import run

OBJECTS_PER_DOCUMENT, DOCUMENTS_PER_BUCKET, DOCUMENTS_PER_FOLDER = 20, 25, 500
FOLDERS_PER_UNLINKED_FOLDER = 5
#: The number of documents that have a dangling reference, and have lost their blob.
DAMAGED_DOCUMENTS = 3
AGE_SECONDS = 10 * 365 * 86400
ROOT, HOT_OIDS, TOP = 0, (1, 2, 3), 4
MISSING_OID = 1 << 40
#: The records that replace hot objects and other objects for each new document, and the documents that are hot.
HOT_EDITS, SCATTERED_EDITS, HOT_DOCUMENTS = 145, 125, 67
#: The deciles of the share of all objects that are older than the object of a scattered edit.
SCATTER_DECILES = (0, 0.260, 0.392, 0.518, 0.666, 0.826, 0.952, 0.976, 0.986, 0.994, 1)

_MAPPING_CLASS, _BLOB_CLASS = b"cpersistent.mapping\nPersistentMapping\n", b"cZODB.blob\nBlob\n"
_BLOB_RECORD = b"\x80\x03" + _BLOB_CLASS + b"q\x00.\x80\x03N."
_MAPPING_PREFIX = b"\x80\x03" + _MAPPING_CLASS + b"q\x00.\x80\x03}X\x04\0\0\0data}(X\x04\0\0\0textX"
_POOL_BYTES = 32 << 20


@dataclass
class Totals:
    """What a generated site contains. `blobs` excludes the lost blobs."""

    objects: int = 0
    garbage_objects: int = 0
    records: int = 0
    transactions: int = 0
    data_bytes: int = 0
    blobs: int = 0
    blob_bytes: int = 0


def pickle_link(key: int, oid: int, class_name: bytes = _MAPPING_CLASS) -> bytes:
    """Return the opcodes of a mapping's item whose value is a persistent reference."""
    return b"J" + struct.pack("<i", key) + b"C\x08" + oid.to_bytes(8) + class_name + b"\x86Q"


class _SiteWriter:
    def __init__(self, file: BinaryIO, blob_dir: Path, objects: int, blobs: int, edit_interval: int = 0) -> None:
        self._file = file
        self._blob_dir = blob_dir
        self._documents = objects // OBJECTS_PER_DOCUMENT
        self._blobs = blobs
        self._edit_interval = edit_interval
        self._older_documents: list[int] = []
        self._random = random.Random(1)
        self._noise = self._random.randbytes(_POOL_BYTES)
        self._text = self._noise.hex().encode()  # compresses to half its size
        self._offsets = array("Q")  # the offset of each object's latest record
        self._begin = time.time() - AGE_SECONDS
        self._interval = (AGE_SECONDS - 30 * 86400) / (3 * self._documents + 2)
        self._totals = Totals(data_bytes=file.write(packed_version))

    def write(self) -> Totals:
        self._allocate(TOP + 1)
        children = (*HOT_OIDS, TOP)
        self._commit([(ROOT, self._container(children)), *((oid, self._mapping(30)) for oid in children)])
        with_blob = {each * self._documents // self._blobs for each in range(self._blobs)}
        candidates = sorted(with_blob) or range(self._documents)
        damaged = self._random.sample(candidates, min(DAMAGED_DOCUMENTS, len(candidates)))
        folders: list[int] = []
        buckets: list[int] = []
        documents: list[int] = []
        for number in range(self._documents):
            parents = []
            if not number % DOCUMENTS_PER_FOLDER:
                folders, buckets = [*folders, self._allocate(1)], []
                parents.append((TOP, self._container(folders)))
            if not number % DOCUMENTS_PER_BUCKET:
                buckets, documents = [*buckets, self._allocate(1)], []
                parents.append((folders[-1], self._container(buckets)))
            documents.append(self._allocate(OBJECTS_PER_DOCUMENT))
            parents.append((buckets[-1], self._container(documents)))
            self._add_document(documents[-1], parents, has_blob=number in with_blob, is_damaged=number in damaged)
        self._unlink_folders(folders)
        return self._totals

    def _add_document(
        self, document: int, parents: list[tuple[int, bytes]], *, has_blob: bool, is_damaged: bool
    ) -> None:
        """Create a document, and edit two of its parts."""
        *parts, blob = range(document + 1, document + OBJECTS_PER_DOCUMENT)
        blob_class = _BLOB_CLASS if has_blob else _MAPPING_CLASS
        links = [*(pickle_link(oid, oid) for oid in parts), pickle_link(blob, blob, blob_class)]
        if is_damaged:
            links.append(pickle_link(0, MISSING_OID + document))
        blob_record = _BLOB_RECORD if has_blob else self._mapping(0)
        records = [(document, self._mapping(200, links)), (blob, blob_record), (HOT_OIDS[0], self._mapping(40))]
        written = [*parts, *self._choose_edited_parts()]
        tid = self._commit([*parents, *records, *((oid, self._part()) for oid in written)])
        self._older_documents.append(document)
        if has_blob and not is_damaged:
            self._write_blob(get_blob_path(self._blob_dir, blob.to_bytes(8), tid), tid)
        for hot, part in zip(HOT_OIDS[1:], parts, strict=False):
            self._commit([(hot, self._mapping(40)), (part, self._part())])

    def _choose_edited_parts(self) -> set[int]:
        """Return the parts of older documents that the next document's transaction replaces."""
        older, interval, rng = self._older_documents, self._edit_interval, self._random
        if not interval or not older or len(older) % interval:
            return set()
        documents = rng.choices(older[:HOT_DOCUMENTS], k=interval * HOT_EDITS)
        for low, high in rng.choices(list(pairwise(SCATTER_DECILES)), k=interval * SCATTERED_EDITS):
            documents.append(older[int(len(older) * (low + (high - low) * rng.random()))])
        return {document + rng.randrange(1, OBJECTS_PER_DOCUMENT - 1) for document in documents}

    def _unlink_folders(self, folders: list[int]) -> None:
        ends = dict(zip(folders, [*folders[1:], self._totals.objects], strict=True))
        unlinked = folders[::FOLDERS_PER_UNLINKED_FOLDER]
        self._totals.garbage_objects = sum(ends[folder] - folder for folder in unlinked)
        self._commit([(TOP, self._container(oid for oid in folders if oid not in unlinked))])

    def _allocate(self, count: int) -> int:
        """Return the first of `count` new oids."""
        self._offsets.extend([0] * count)
        self._totals.objects += count
        return self._totals.objects - count

    def _mapping(self, text_bytes: int, links: Iterable[bytes] = ()) -> bytes:
        start = int(self._random.random() * (len(self._text) - text_bytes))
        text = self._text[start : start + text_bytes]
        return b"".join((_MAPPING_PREFIX, text_bytes.to_bytes(4, "little"), text, *links, b"us."))

    def _container(self, children: Iterable[int]) -> bytes:
        return self._mapping(10, (pickle_link(oid, oid) for oid in children))

    def _part(self) -> bytes:
        draw = self._random.random()
        least, most = (30, 400) if draw < 0.85 else (400, 2500) if draw < 0.99 else (2500, 20_000)
        return self._mapping(int(self._random.uniform(least, most)))

    def _commit(self, records: Sequence[tuple[int, bytes]]) -> bytes:
        totals = self._totals
        when = self._begin + totals.transactions * self._interval
        tid: bytes = TimeStamp(*time.gmtime(when)[:5], when % 60).raw()
        user, note = b"editor%d" % (totals.transactions % 40), b"/site/folder/item-%d/@@edit" % totals.transactions
        start, content = totals.data_bytes, [user, note]
        end = start + TRANS_HDR_LEN + len(user) + len(note)
        for oid, data in records:
            content += struct.pack(DATA_HDR, oid.to_bytes(8), tid, self._offsets[oid], start, 0, len(data)), data
            self._offsets[oid] = end
            end += DATA_HDR_LEN + len(data)
        header = struct.pack(TRANS_HDR, tid, end - start, b" ", len(user), len(note), 0)
        totals.data_bytes += self._file.write(b"".join((header, *content, (end - start).to_bytes(8))))
        totals.transactions += 1
        totals.records += len(records)
        return tid

    def _write_blob(self, path: Path, tid: bytes) -> None:
        size = int(2000 * 25 ** self._random.random())
        start = self._random.randrange(len(self._noise) - size)
        path.parent.mkdir(parents=True)
        self._totals.blob_bytes += path.write_bytes(tid + self._noise[start : start + size])
        self._totals.blobs += 1


def get_blob_path(blob_dir: Path, oid: bytes, tid: bytes) -> Path:
    return blob_dir / f"0x{oid.hex('/').replace('/', '/0x')}/0x{tid.hex()}.blob"


def prepare_site(directory: Path, objects: int, blobs: int | None = None, edit_interval: int = 0) -> Totals:
    """Generate a site of about `objects` objects, unless `directory` already has a complete site.

    By default every document has a blob. With fewer `blobs`, the documents that have one are spread evenly.
    """
    blobs = objects // OBJECTS_PER_DOCUMENT if blobs is None else blobs
    summary, blob_dir = directory / "totals.json", directory / "blobs"
    if not summary.exists():
        blob_dir.mkdir(parents=True)
        (blob_dir / ".layout").write_text("bushy")
        with (directory / "Data.fs").open("wb", buffering=1 << 22) as file:
            totals = _SiteWriter(file, blob_dir, objects, blobs, edit_interval).write()
        summary.write_text(json.dumps(asdict(totals)))
    return Totals(**json.loads(summary.read_text()))


def main(directory: Path, objects: int) -> None:
    print(prepare_site(directory, objects))


if __name__ == "__main__":
    run(main)
