"""Builds a large three-node cluster by writing into one engine, and copies it for each run."""

from __future__ import annotations

import io
import os
import pickle
import random
import shutil
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import ZODB
from persistent.list import PersistentList
from raftstorage.client import ClientStorage
from raftstorage.node.datadir.identity import NodeDirectory
from raftstorage.node.datadir.startup import DurableState, open_durable_state
from raftstorage.node.snapshots.install import current_database
from raftstorage.ops.local import LocalCluster
from raftstorage.proto import storage_pb2 as pb
from ZODB.blob import Blob

from tests.support.engine_writer import EngineWriter, batches

#: The root's keys. Each holds a tree of lists with FANOUT references.
FOLDERS, FANOUT = ("objects", "old blobs", "new blobs", "counter"), 100
LIST_CLASS, BLOB_RECORD = pickle.dumps(PersistentList, 3), pickle.dumps(Blob, 3) + pickle.dumps(None, 3)


class Size(NamedTuple):
    objects: int
    blobs: int
    blob_bytes: int


def text_record(oid: int) -> pb.NewRecord:
    return pb.NewRecord(
        oid=oid.to_bytes(8), data=LIST_CLASS + pickle.dumps({"data": [random.randbytes(75).hex()]}, 3)
    )


def folder_record(oid: int, children: Sequence[int]) -> pb.NewRecord:
    class Pickler(pickle.Pickler):
        def persistent_id(self, value):
            return value.to_bytes(8) if isinstance(value, int) else None

    Pickler(state := io.BytesIO(), 3).dump({"data": list(children)})
    return pb.NewRecord(oid=oid.to_bytes(8), data=LIST_CLASS + state.getvalue())


def allocate(writer: EngineWriter, count: int) -> list[int]:
    return [oid for batch in batches(range(count), 1_000_000) for oid in writer.allocate(len(batch))]


def link(writer: EngineWriter, folder: int, oids: Sequence[int]) -> None:
    """Make `oids` reachable from `folder`."""
    while len(oids) > FANOUT:
        groups = batches(oids, FANOUT)
        oids = allocate(writer, len(groups))
        for oid, children in zip(oids, groups, strict=True):
            writer.commit([folder_record(oid, children)])
    writer.commit([folder_record(folder, oids)])


def fill(writer: EngineWriter, folders: dict[str, int], size: Size) -> None:
    """Write two revisions of each object, one revision of the counter for every ten objects, and the blobs."""
    oids = allocate(writer, size.objects)
    for batch in batches(oids, 10):
        writer.commit(map(text_record, [folders["counter"], *batch]))
    for batch in batches(oids, 500):
        writer.commit(map(text_record, batch))
    link(writer, folders["objects"], oids)
    noise = os.urandom(16 << 20)
    for name in ("old blobs", "new blobs"):
        oids = allocate(writer, size.blobs // 2)
        for batch in batches(oids, 20):
            starts = [random.randrange(len(noise) - size.blob_bytes) for _ in batch]
            blobs = [writer.upload(noise[at : at + size.blob_bytes]) for at in starts]
            writer.commit(
                pb.NewRecord(oid=oid.to_bytes(8), data=BLOB_RECORD, blob=blob)
                for oid, blob in zip(batch, blobs, strict=True)
            )
        link(writer, folders[name], oids)


def copy_directory(source: Path, target: Path) -> None:
    """Replace `target` with a copy that shares RocksDB's immutable files."""

    def copy_file(old: str, new: str) -> None:
        (os.link if old.endswith((".sst", ".blob")) else shutil.copy)(old, new)

    shutil.rmtree(target, ignore_errors=True)
    shutil.copytree(source, target, copy_function=copy_file)


@contextmanager
def open_node(path: Path) -> Iterator[DurableState]:
    with (
        closing(NodeDirectory.open(path)) as directory,
        open_durable_state(directory, directory.metadata.identity) as state,
    ):
        yield state


def build_site(parent: Path, size: Size) -> Path:
    """Return the directory of a stopped `LocalCluster` of this size, and build it unless an earlier run has."""
    built = parent / "site-{}-{}-{}".format(*size)
    if built.exists():
        return built
    partial = built.with_suffix(".partial")
    shutil.rmtree(partial, ignore_errors=True)
    with LocalCluster(3, partial) as cluster, closing(ZODB.DB(ClientStorage(cluster.addresses))) as db:
        lists = {name: PersistentList() for name in FOLDERS}
        with db.transaction() as connection:
            connection.root().update(lists)
        leader = cluster.node_directory(cluster.wait_ready())
    with open_node(leader) as state:
        fill(
            EngineWriter(state.databases),
            {name: int.from_bytes(each._p_oid) for name, each in lists.items()},
            size,
        )
        list(state.databases.shared.store.reclaim_space())
        base = state.databases.applied_index, state.databases.applied_term
        state.wal.reset(*base)
    for follower in {cluster.node_directory(i) for i in cluster.members} - {leader}:
        with open_node(follower) as state:
            state.wal.reset(*base)
        copy_directory(leader / current_database(leader).name, follower / current_database(follower).name)
    return partial.rename(built)
