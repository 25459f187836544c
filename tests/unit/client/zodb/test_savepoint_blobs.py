"""Savepoints keep exactly the versions of blobs to which they can return."""

import random
from contextlib import closing

import pytest
import transaction
import ZODB
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_database
from ZODB.blob import Blob

pytestmark = pytest.mark.integration


def read_blobs(root):
    found = {}
    for name in "ab":
        with root[name].open() as file:
            found[name] = file.read()
    return found


@pytest.mark.parametrize("opener", [ZODB.DB, open_database])
def test_random_savepoints_agree_with_a_model(opener, tmp_path):
    rng, manager = random.Random(1), transaction.TransactionManager()
    storage = ClientStorage(f"embedded:{tmp_path}/data", blob_dir=tmp_path / "blobs")
    with (
        closing(opener(storage)) as db,
        closing((db.open if opener is ZODB.DB else db.connect)(manager)) as connection,
    ):
        root = connection.root()
        root.update(a=Blob(b""), b=Blob(b""))
        manager.commit()
        current = read_blobs(root)
        for round_ in range(8):
            root["round"], committed, live = round_, set(current.values()), []
            for step in range(30):
                if (choice := rng.random()) < 0.2 and live:
                    del live[rng.randrange(len(live)) + 1 :]
                    live[-1][0].rollback()
                    current = live[-1][1]
                elif choice < 0.35 and live:
                    del live[rng.randrange(len(live))]
                else:
                    name, data = rng.choice("ab"), b"%d.%d " % (round_, step)
                    with root[name].open("a") as file:
                        file.write(data)
                    current = current | {name: current[name] + data}
                    live.append((manager.savepoint(), current))
                    if rng.random() < 0.6:
                        live.pop()
                assert read_blobs(root) == current
                needed = {each for state in (current, *(state for _, state in live)) for each in state.values()}
                assert sorted(path.read_bytes() for path in tmp_path.rglob("*.spb")) == sorted(needed - committed)
            manager.commit()
            root["a"]._p_invalidate()
            root["b"]._p_invalidate()
            assert read_blobs(root) == current
