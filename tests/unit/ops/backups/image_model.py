"""A node with several databases, its backup with an image, and an oracle of what was committed.

The oracle is the list of acknowledged commits. It shares no code with the backup.
"""

import itertools
import json
import shutil
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

import ZODB
from raftstorage.client import Blob, ClientStorage
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.manifest import IMAGES
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.ops.backups.images import DESCRIPTION
from raftstorage.ops.backups.private_node import PrivateNode
from raftstorage.ops.connect.ancestry import read_position
from raftstorage.proto.tids import Z64, next_tid

from tests.support.in_process import Nodes
from tests.support.ledger import run, run_json


class Restored(NamedTuple):
    """What a restored database has. `identities` are its ids, and the next oid that it issues."""

    transactions: list
    states: dict
    identities: set


class Site(ExitStack):
    """Each database has a label that never changes. 0 is the default database."""

    def __init__(self, directory: Path, location: str = "", **options):
        super().__init__()
        self.nodes = self.enter_context(closing(Nodes(directory, count=1, **options)))
        self.nodes.wait_for_features()
        self.directory, self.location = directory, location or str(directory / "backup")
        self.addresses = self.nodes.addresses
        self.catalog = Catalog(self.addresses)
        self.names = {0: "1"}
        self.states = {0: {}}  # by label and tid, the root's items after that commit
        self._open = {}
        self._numbers = itertools.count(1)
        self.callback(lambda: [each.close() for each in self._open.values()])

    def create(self, name):
        self.catalog.create(name)
        label = next(self._numbers)
        self.names[label], self.states[label] = name, {}
        return label

    def rename(self, label, name):
        self._close(label)
        self.catalog.rename(self.names[label], name)
        self.names[label] = name

    def drop(self, label):
        self._close(label)
        self.catalog.drop(self.names.pop(label), force=True)

    def _close(self, label):
        if label in self._open:
            self._open.pop(label).close()

    def open(self, label):
        if label not in self._open:
            blob_dir = self.directory / f"blobs-{label}"
            self._open[label] = ZODB.DB(ClientStorage(f"{self.addresses}/{self.names[label]}", blob_dir=blob_dir))
        return self._open[label]

    def commit(self, label=0, key="a", content=b"data"):
        """Store a blob under a key, or delete the key if `content` is None. Return the tid."""
        state = dict(self.states[label][max(self.states[label])]) if self.states[label] else {}
        with self.open(label).transaction() as connection:
            root = connection.root()
            root._p_changed = True
            if content is None:
                root.pop(key, None)
                state.pop(key, None)
            else:
                root[key], state[key] = Blob(content), content
        self.states[label][tid := self.open(label).lastTransaction()] = state
        return tid

    def back_up(self):
        run("backup", self.location, "--all", "--cluster", self.addresses)

    def save_image(self):
        assert run_json("backup", "try", self.location, "--image")["image"]["saved"]

    def list_image_files(self):
        return [file.name for file in open_store(self.location).files(IMAGES)]

    @property
    def has_image(self):
        return DESCRIPTION in self.list_image_files()

    def restore(self, *options):
        """Restore into a new directory. Return the `image` of the command's result, and each database by name."""
        path = self.directory / f"restored-{next(self._numbers)}"
        result = run_json("restore", self.location, "--dir", path, *options)
        found = {}
        with PrivateNode(path) as node:
            for name in result.get("databases", ["1"]):
                found[name] = self._read(node, name, path / "blobs" / name)
                found[name].identities.add(name + json.loads((path / "node.json").read_text())["cluster_id"])
        shutil.rmtree(path)
        return result["image"], found

    def _read(self, node, name, blob_dir):
        storage = ClientStorage(node._address, blob_dir=blob_dir, **{"storage": name} if name != "1" else {})
        with closing(storage):
            cluster = storage.cluster
            identities = {cluster.database_id, *read_position(cluster).epoch_ids}
            if storage.lastTransaction() != Z64:  # a database that was always empty has issued no oid to skip
                identities.add(storage.new_oid())
            transactions = [(t.tid, t.status, sorted((r.oid, r.data) for r in t)) for t in storage.iterator()]
            packed = max((tid for tid, status, _ in transactions if status == "p"), default=Z64)
            tids = [tid for tid, _, _ in transactions if tid >= packed]
            return Restored(transactions, read_states(storage, tids), identities)

    def check(self, label, restored, last=None):
        """Compare a restored database with the oracle, in its last state and in every other that it can read."""
        expected = {tid: state for tid, state in self.states[label].items() if last is None or tid <= last}
        if expected:
            assert max(restored.states) == max(expected)
        assert {tid: state for tid, state in restored.states.items() if tid in expected or state} == {
            tid: state for tid, state in expected.items() if tid >= min(restored.states)
        }


def read_states(storage, tids):
    if not tids:
        return {}
    db, states = ZODB.DB(storage), {}
    for tid in tids:
        with closing(db.open(before=next_tid(tid))) as connection:
            states[tid] = {key: Path(blob.committed()).read_bytes() for key, blob in connection.root().items()}
    return states


def damage_image(location, kind, rng):
    """Damage a random file of the image that has any contents."""
    store = open_store(location)
    name = rng.choice([file.name for file in store.files(IMAGES) if file.size > 0])
    data = b"".join(store.stream(name))
    store.remove(name)
    if kind != "missing":
        at = rng.randrange(len(data))
        store.create(name, data[:at] + (b"" if kind == "short" else bytes([data[at] ^ 1]) + data[at + 1 :]))
