"""Generates the site of `cold_disk.py` as a Data.fs. Its locality is modelled on Plone's, but is invented.

Each document has 12 adjacent objects, and adds 8 buckets to random places in the catalog's trees.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import BinaryIO

from ZODB.FileStorage import FileStorage
from ZODB.utils import p64

from tests.bench.cold_client import BLOB_OFFSET, FIRST_DOCUMENT, FOLDERS, INDEXES, OBJECTS_PER_DOCUMENT
from tests.bench.old_site_source import _BLOB_RECORD, _SiteWriter, get_blob_path, pickle_link


class _CatalogSiteWriter(_SiteWriter):
    def __init__(self, file: BinaryIO, blob_dir: Path, objects: int) -> None:
        super().__init__(file, blob_dir, objects, 0)
        self.blob_dir = blob_dir
        self.rng = random.Random(2)
        self.children = defaultdict(list, {0: [1, *FOLDERS, *INDEXES]})
        self.inner_nodes: dict[int, list[int]] = {index: [] for index in INDEXES}
        self.buckets: list[int] = []
        self._allocate(FIRST_DOCUMENT)
        self.commit_objects(range(FIRST_DOCUMENT))

    def commit_objects(self, oids: Iterable[int], *more: tuple[int, bytes]) -> bytes:
        return self._commit([*((oid, self.make_record(oid)) for oid in dict.fromkeys(oids)), *more])

    def make_record(self, oid: int) -> bytes:
        if oid not in self.children:
            return self._part()
        return self._mapping(100, [pickle_link(each, each) for each in self.children[oid]])

    def add_document(self, *, has_blob: bool) -> None:
        """Commit a new document, and then two edits of random documents."""
        rng, first = self.rng, self._allocate(OBJECTS_PER_DOCUMENT)
        own, changed = list(range(first, first + OBJECTS_PER_DOCUMENT)), [rng.choice(FOLDERS)]
        self.children[changed[0]].append(first)
        self.children |= {first: own[1:7], own[1]: own[7:10], own[7]: own[10:12]}
        for oid, index in zip(own[12:], rng.sample(INDEXES, 8), strict=True):
            inner = self.inner_nodes[index]
            parent = index if not inner or rng.random() < 0.05 else rng.choice(inner)
            (inner if parent == index else self.buckets).append(oid)
            self.children[parent].append(oid)
            if rng.random() < 0.3:
                changed.append(parent)
        if has_blob:
            blob = own.pop(BLOB_OFFSET)
            tid = self.commit_objects(changed + own, (blob, _BLOB_RECORD))
            self._write_blob(get_blob_path(self.blob_dir, p64(blob), tid), tid)
        else:
            self.commit_objects(changed + own)
        for _ in range(2):
            edited = rng.randrange(FIRST_DOCUMENT, first + 1, OBJECTS_PER_DOCUMENT)
            self.commit_objects([edited, *rng.sample(self.buckets, min(7, len(self.buckets)))])

    def reorganize(self) -> None:
        """Make a parent as often newer than its child as older, and turn a folder and an index into garbage."""
        children, subfolders = self.children, []
        for nodes in self.inner_nodes.values():
            for oid in [oid for node in nodes for oid in children.pop(node, ())]:
                children[self.rng.choice(nodes)].append(oid)
        for folder in FOLDERS:
            self.rng.shuffle(documents := children[folder])
            children[folder] = documents[:3]
            subfolders += documents[:3]
            for number, oid in enumerate(documents[:3]):
                children[oid] += documents[3 + number :: 3]
        children[0] = [1, *FOLDERS[1:], *INDEXES[1:]]
        inner = [oid for nodes in self.inner_nodes.values() for oid in nodes]
        self.commit_objects([0, *FOLDERS, *subfolders, *INDEXES, *inner])


class _MediaSiteWriter(_CatalogSiteWriter):
    """A site whose blobs have 2 MB on average."""

    def _write_blob(self, path: Path, tid: bytes) -> None:
        path.parent.mkdir(parents=True)
        path.write_bytes(self._random.randbytes(self._random.randrange(1 << 18, 4 << 20)))


def generate_site(directory: Path, objects: int, *, has_large_blobs: bool) -> None:
    (directory / "blobs").mkdir(parents=True)
    (directory / "blobs/.layout").write_text("bushy")
    with (directory / "Data.fs").open("wb") as file:
        writer = (_MediaSiteWriter if has_large_blobs else _CatalogSiteWriter)(file, directory / "blobs", objects)
        for number in range(objects // OBJECTS_PER_DOCUMENT):
            writer.add_document(has_blob=number % 10 == 0)
            if number % 100 == 0:
                writer.commit_objects(INDEXES)
        writer.reorganize()
    FileStorage(str(directory / "Data.fs")).close()  # writes the index
