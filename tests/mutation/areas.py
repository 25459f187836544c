"""The modules on which promises 1 to 6, packs and backups rest, and their nearest tests.

The promises summarize docs/concepts/guarantees.md:

1. An acknowledged commit is on the disks of a majority. An offloaded blob is as safe as its store.
2. A commit is applied once, and an unknown outcome is reported as neither failure nor success.
3. A transaction reads one snapshot. Snapshots never go back, and a client reads its own writes.
4. Conflicts are detected per object, identically on every node.
5. A deposed leader serves nothing stale, and no clock can break promises 1 to 4.
6. Corruption on disk is detected, and a failed sync is fatal.

Left out are the HTTP/2 transport, limits and authorization, secondary sites, import and export, the commands'
options and output, and the object layer above its snapshots and read checks.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
#: These tests edit the product's source text themselves, so they fail whenever that text changes.
SOURCE_EDITING_TESTS = "test_*mutants.py"


@dataclass(frozen=True)
class Area:
    """Modules and their tests, as glob patterns without `.py`. A directory stands for all files below it."""

    name: str
    serves: str
    module_patterns: str
    #: Relative to tests/unit.
    test_patterns: str

    @property
    def modules(self) -> list[str]:
        return [name for name in _expand(ROOT, self.module_patterns) if not name.endswith("__.py")]

    @property
    def test_files(self) -> list[str]:
        paths = map(Path, _expand(ROOT / "tests/unit", self.test_patterns))
        return [str(path) for path in paths if path.match("test_*") and not path.match(SOURCE_EDITING_TESTS)]


def _expand(base: Path, patterns: str) -> list[str]:
    names = set()
    for pattern in patterns.split():
        found = [*base.glob(f"{pattern}.py"), *(base / pattern).rglob("*.py")]
        if not found:
            raise LookupError(f"{pattern} matches no file in {base}: correct it in {__file__}")
        names.update(str(path.resolve().relative_to(ROOT.resolve())) for path in found)
    return sorted(names)


AREAS = (
    Area(
        "raft",
        "promises 1 and 5: elections, replication, read barriers and changes of membership",
        "node/raft",
        "node/raft",
    ),
    Area(
        "log",
        "promises 1 and 6: the log, its writer, and the order of saving, sending and applying",
        """node/wal proto/util/files node/replica/apply node/replica/database node/replica/driver
        node/replica/log_* node/replica/retention node/replica/snapshots node/replica/state
        node/replica/waiters""",
        "node/wal node/replica proto/util/test_files node/service/test_storage_fatal_errors",
    ),
    Area(
        "engine",
        "promises 2, 3, 4 and 6: applying entries, storing revisions, and reading and verifying them",
        """node/engine/commits node/engine/fragments node/engine/reads node/engine/store/kv
        node/engine/store/rocksdb* node/engine/store/slots node/engine/addressing node/engine/catalog
        node/engine/databases node/engine/engine node/engine/joint node/engine/reclaim node/engine/schema
        node/engine/state node/engine/verify""",
        """node/engine node/transactions/test_joint node/service/test_read_handlers*
        node/service/test_admin_verify node/transactions/test_write_hold node/pack/test_gc*
        node/pack/test_packer_filling node/pack/test_packer_keep_garbage""",
    ),
    Area(
        "commits",
        "promises 2, 4 and 5: the leader's votes, locks, tids and oids",
        """node/transactions/conflict_check node/transactions/coordinator node/transactions/fragment_writer
        node/transactions/joint node/transactions/*locks node/transactions/oids node/transactions/parts
        node/transactions/pending node/service/writes/handlers""",
        "node/transactions node/service client/storage/test_joint client/storage/test_merge_lock",
    ),
    Area(
        "reads",
        "promises 3 and 5: a node's loads, invalidations and handshakes",
        """node/service/direct node/service/handshake node/service/invalidations node/service/reads/handlers
        node/service/rollback_detection node/service/session node/service/storage node/engine/copies/epochs""",
        "node/service node/engine/copies client/cluster",
    ),
    Area(
        "packs",
        "packs remove only what nobody can reach or still needs",
        """node/pack/gc node/pack/packer node/engine/packing node/engine/copies/subscriptions
        node/engine/copies/periods proto/periods proto/records client/storage/pack
        client/cluster/calls/gc_marker client/storage/commit/hidden_references""",
        """node/pack node/engine/packing node/engine/copies node/engine/test_engine* proto/test_periods
        proto/test_records* node/service/test_storage_packs node/service/test_periods client/storage/test_pack
        client/storage/test_hidden_references client/cluster/test_gc_marker client/cluster/test_admin_subscriptions
        node/service/test_read_handlers_pack_events""",
    ),
    Area(
        "members",
        "promises 1 and 6: snapshots, and the identity of a node that joins, returns or is replaced",
        """node/snapshots/files node/snapshots/install node/snapshots/receiver node/snapshots/sender
        node/snapshots/staging node/datadir/clone_detection node/datadir/force_new_cluster node/datadir/identity
        node/datadir/startup node/membership/bootstrap node/membership/join node/membership/members
        node/peers/handshake node/peers/snapshots""",
        """node/snapshots node/datadir node/membership node/peers/test_handshake node/peers/test_snapshots*
        node/peers/test_transport node/peers/test_transport_membership node/replica/test_snapshots
        node/test_node_initial_members node/test_node_removed node/test_node_stop
        node/embedded/test_node_replaced_directory""",
    ),
    Area(
        "client-commits",
        "promises 2 and 4: two-phase commit, retries, unknown outcomes and conflict resolution",
        """client/routing/joint client/routing/leader client/routing/payload client/routing/retry
        client/cluster/calls/joint client/cluster/calls/outcomes client/cluster/streams/multipart
        client/storage/commit/committer client/storage/commit/joint client/storage/commit/tpc
        client/storage/oids client/zodb/bucket_merge client/zodb/conflict_resolution""",
        """client/routing client/storage client/zodb client/cluster/test_session*
        client/cluster/test_joint_outcomes client/cluster/test_pack_while_disconnected
        client/objects/test_transaction_one_phase""",
    ),
    Area(
        "client-reads",
        "promises 3 and 5: snapshots, invalidations, witnesses and the cache",
        """client/cache client/cluster/cluster client/cluster/snapshots client/cluster/streams/catch_up
        client/cluster/streams/direct client/cluster/streams/session client/routing/handshake
        client/routing/reads client/routing/witnesses client/storage/guards client/storage/notifier
        client/storage/persistent_cache client/storage/read/load client/storage/read/prefetch
        client/objects/mvcc client/objects/changes/read_set""",
        """client/cache client/cluster client/routing client/storage client/objects/test_read_set
        client/objects/test_database_storages client/objects/test_zodb_equivalence client/objects/test_mvcc
        client/objects/test_aio_paths client/objects/test_connection_failed_loads
        client/objects/test_database_retries""",
    ),
    Area(
        "blobs",
        "promises 1 and 6: uploading, storing, offloading and sweeping blobs",
        """node/engine/blob_data node/engine/store/blob_files node/transactions/uploads node/service/tier
        node/service/reads/tier_reader client/routing/blobs ops/tier""",
        """node/engine/blob_data node/engine/store/test_blob_files node/engine/test_engine_properties
        node/service/test_*blobs node/service/test_tier* node/test_node_blob_tier node/transactions/test_uploads
        node/embedded/test_service_blob_files client/routing/test_blobs* ops/tier""",
    ),
    Area(
        "embedded",
        "promises 1 to 4 for a node in the application's process",
        "node/embedded/log_writer node/embedded/node node/embedded/reader node/embedded/service",
        "node/embedded",
    ),
    Area(
        "backups",
        "a backup restores what was committed, and a prune keeps what it must",
        """client/backup ops/backups proto/epochs proto/stores/bucket proto/stores/directory
        proto/stores/window""",
        """client/backup ops/backups proto/stores proto/test_epochs ops/test_power_cuts
        ops/commands/test_revert""",
    ),
)
