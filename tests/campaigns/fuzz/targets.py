"""The table of fuzz targets. A target consists of related harnesses, which share its CPU time equally."""

from __future__ import annotations

from tests.campaigns.fuzz import backups, files, http2, node_state, peers, records
from tests.campaigns.fuzz.harness import Harness

TARGETS: dict[str, tuple[type[Harness], ...]] = {
    "pickles": (records.Records, records.Extensions),
    "opcodes": (records.Opcodes,),
    "merge": (records.BucketMerges,),
    "http2": (http2.Requests, http2.Responses),
    "peers": (peers.Hellos, peers.Batches, peers.SnapshotManifests),
    "wal": (node_state.DamagedLog, node_state.DamagedLogPositions),
    "state": (node_state.Memberships, node_state.CorruptionMarkers, node_state.Timers),
    "cache": (files.DamagedCache,),
    "datafs": (files.DamagedDataFile,),
    "segments": (backups.DamagedSegment, backups.Frames, backups.SegmentRoundTrips),
    "manifests": (backups.DamagedManifest, backups.Manifests, backups.Cuts),
    "age": (backups.EncryptedFiles,),
}
HARNESSES = {cls.__name__: cls for classes in TARGETS.values() for cls in classes}
