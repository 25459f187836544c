"""Deterministic simulators, which run production code among stand-ins for networks, disks and clocks.

This list says what each stand-in replaces, and which test modules cover the real code instead.

- `SimNode`
  Replaces: `Node._start`; recovery and snapshot activation are shared.
  Tests: `test_clone_detection_cluster`, `test_cold_restarts`.
- `SimWriter`
  Replaces: The log's thread, and the inline writer's queue; the writes are shared.
  Tests: Both `test_log_writer` modules.
- `SimStore`, `MemoryStore`, `SimDatabases`
  Replaces: RocksDB and batch boundaries.
  Tests: `test_rocksdb`, `test_databases_model`.
- `CorruptibleStore`, `CorruptibleNode`, `Databases.check`
  Replaces: Corrupt files of RocksDB, its compactions, and the process of a check.
  Tests: `test_check_process`, `test_containment`, `integrity/test_repair`.
- `SimBlobFiles`
  Replaces: Hard-linked blobs, without advance links.
  Tests: `test_blob_files`, `test_chunk_store`, `test_service_blob_files`.
- `SimFiles`, `ModelDisk`
  Replaces: System calls.
  Tests: `wal/test_files`, real power cuts.
- `SimClient`, its transactions and tellers
  Replaces: `ClientStorage`'s blocking steps.
  Tests: `test_client_model`, `test_lost_responses`, `test_joint`, `test_reservations`, the `sites` simulator.
- `Network`, `SimLinks`, `SimSource`
  Replaces: gRPC, dialling and the peer handshake.
  Tests: `test_transport`, `test_handshake`, `peers/test_snapshots`.
- `SimDirectory`, `SimEmbeddedNode`
  Replaces: Identity files, locks and daemons.
  Tests: `test_identity`, `test_shared_directory`.
- The Raft tests' node, `MemoryLog`
  Replaces: The driver and the log.
  Tests: `test_driver`, `test_wal_properties`, the simulator.
- `MockLeader`, `MockDriver`, `FakeCluster`, `ModelCluster`
  Replaces: The driver, or all nodes.
  Tests: The simulator, `test_failover`, the conformance suites.
- The `offloading` simulator's bucket
  Replaces: Object stores.
  Tests: `test_object_store_real_servers`.
- The `lifecycle` simulator's `fsync` stub
  Replaces: Syncs of backups and exports.
  Tests: `test_power_cuts`.
"""
