"""Rewriting RocksDB's files, where so little is deleted that a reclamation would leave it."""

from contextlib import closing

import pytest
from raftstorage.node.engine.store.kv import DeleteRange
from raftstorage.node.engine.store.rocksdb import RocksStore

from tests.support.canaries import embed, find_canaries, new_canary

AMPLE_BYTES = 1 << 40


@pytest.fixture
def store(tmp_path):
    with closing(RocksStore(tmp_path / "db")) as opened:
        yield opened


@pytest.mark.parametrize("family", ["records", "transactions", "blobs", "named data"])
@pytest.mark.parametrize("size", [500, 100_000], ids=["in a table", "in a blob file"])
@pytest.mark.parametrize("deletion", [None, DeleteRange(b"gone~"), b"new"], ids=["key", "range", "overwritten"])
def test_no_file_keeps_a_deleted_value(store, tmp_path, rng, family, size, deletion):
    gone, kept = new_canary(rng), new_canary(rng)
    values = {
        key: embed(each, size, rng, is_compressible=True) for key, each in ((b"gone", gone), (b"kept", kept))
    }
    store.write([(family, key, value) for key, value in values.items()])
    store.flush()
    store.compact()
    store.write([(family, b"gone", deletion)])
    assert find_canaries(tmp_path).keys() == {gone, kept}
    replaced = []
    assert not any(step.missing_bytes for step in store.rewrite_files(lambda: AMPLE_BYTES, replaced))
    assert find_canaries(tmp_path).keys() == {kept}
    assert not any(path.exists() for path in replaced)
    assert store.get(family, b"kept") == values[b"kept"]


def test_a_step_without_space_does_nothing_and_is_repeated(store, tmp_path):
    store.write([("records", b"key", b"value")])
    store.flush()
    tables, spare = set(tmp_path.rglob("*.sst")), [0]
    steps = store.rewrite_files(lambda: spare[0], [])
    spare[0] = next(steps).missing_bytes
    assert spare[0] > 0
    assert set(tmp_path.rglob("*.sst")) == tables
    assert not any(step.missing_bytes for step in steps)
    assert tables.isdisjoint(tmp_path.rglob("*.sst"))
