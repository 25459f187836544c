"""Persistent client caches across reconnects. `tests/campaigns/nemesis` also tests them under faults."""

from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from raftstorage.client.cache import RecordCache
from raftstorage.client.cache.disk import CacheFile, CacheOrigin
from ZODB.Connection import TransactionMetaData
from ZODB.POSException import POSKeyError
from ZODB.utils import z64

from tests.campaigns.nemesis import clients
from tests.campaigns.nemesis.clients import Workload
from tests.simulation.checks import ConsistencyError

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster

#: More objects than the cache tracks recent invalidations for.
MANY = 21_000


def cuts_catch_up_short(patch: pytest.MonkeyPatch, workload: Workload) -> None:
    """Inject a bug: a reconnecting client skips the invalidations that it missed."""
    load = CacheFile.load

    def load_as_if_new(self: CacheFile, cache: RecordCache) -> CacheOrigin | None:
        origin = load(self, cache)
        return None if origin is None else origin._replace(tid=workload.newest)

    patch.setattr(CacheFile, "load", load_as_if_new)


def skips_cache_invalidation(patch: pytest.MonkeyPatch, workload: Workload) -> None:
    """Inject a bug: invalidations reach the connections, but not the record cache."""
    invalidate = RecordCache.invalidate
    patch.setattr(RecordCache, "invalidate", lambda self, tid, oids: invalidate(self, tid, ()))


@pytest.mark.parametrize("mistake", [cuts_catch_up_short, skips_cache_invalidation])
def test_workload_detects_a_stale_cache(
    mistake: Callable[[pytest.MonkeyPatch, Workload], None],
    shared_cluster: LocalCluster,
    rng: random.Random,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(clients, "LEAVES", 0.2)
    with Workload(shared_cluster.addresses, 2, rng) as workload:
        workload.more(10)
        mistake(monkeypatch, workload)
        workload.wait_commits(40, 15.0)  # may time out, because commits based on stale data conflict
        workload.stop()
    with pytest.raises(ConsistencyError, match="saw oid"):
        workload.check()


def test_unchanged_objects_are_not_fetched_again(
    cluster: LocalCluster, open_storage: Callable[..., Any], commit: Callable[..., bytes], tmp_path: Path
) -> None:
    """This holds after a failover, and after more changes than are tracked individually."""
    other = open_storage(cluster.addresses, wait_timeout=clients.TIMEOUT_SECONDS)
    oids = [other.new_oid() for _ in range(100)]
    first = commit(other, dict.fromkeys(oids, (z64, b"first")))

    def visit() -> tuple[int, set[bytes]]:
        """Load all objects with a new client. Return its cache misses and the distinct values."""
        storage = open_storage(
            cluster.addresses, cache_path=tmp_path / "cache", consistency="linearizable", warm_start=False
        )
        storage.sync()
        found = {storage.load(oid)[0] for oid in oids}
        storage.close()
        return storage.cache.statistics().misses, found

    assert visit()[1] == {b"first"}
    cluster.kill(leader := cluster.leader(timeout=clients.TIMEOUT_SECONDS))
    commit(other, {other.new_oid(): (z64, b"new") for _ in range(MANY)})
    cluster.start(leader)
    assert visit() == (0, {b"first"})
    commit(other, {oids[0]: (first, b"second")})
    assert visit() == (1, {b"first", b"second"})


def test_object_deleted_and_packed_while_offline_is_not_served(
    shared_cluster: LocalCluster,
    open_storage: Callable[..., Any],
    commit: Callable[..., bytes],
    commit_new: Callable[..., tuple[bytes, bytes]],
    tmp_path: Path,
) -> None:
    """The deletion has been packed away when the client reconnects, so the client learns only of a gap."""
    other = open_storage(shared_cluster.addresses)
    if other.lastTransaction() == z64:
        commit(other, {z64: (z64, b"root")})
    (deleted, serial), (kept, _) = commit_new(other, b"deleted"), commit_new(other, b"kept")
    client = open_storage(shared_cluster.addresses, cache_path=tmp_path / "cache", consistency="linearizable")
    client.sync()
    assert [client.load(oid)[0] for oid in (deleted, kept)] == [b"deleted", b"kept"]
    client.close()

    t = TransactionMetaData()
    other.tpc_begin(t)
    other.deleteObject(deleted, serial, t)
    other.tpc_vote(t)
    other.tpc_finish(t)
    commit_new(other, b"another")
    other.pack(gc=False)

    client = open_storage(shared_cluster.addresses, cache_path=tmp_path / "cache")
    with pytest.raises(POSKeyError):
        client.load(deleted)
    assert client.load(kept)[0] == b"kept"
