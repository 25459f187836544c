"""The table of fuzz targets. A target consists of related harnesses, which share its CPU time."""

from __future__ import annotations

from pathlib import Path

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


class Target:
    """A row of TARGETS, with its files in `directory`. The first byte of an input selects the harness."""

    def __init__(self, name: str, directory: Path) -> None:
        self.name = name
        self._harnesses: list[Harness] = []
        for cls in TARGETS[name]:
            (directory / cls.__name__).mkdir()
            self._harnesses.append(cls(directory / cls.__name__))
        self.seeds = [bytes([number]) + seed for number, each in enumerate(self._harnesses) for seed in each.seeds]
        self.modules = sorted({f"raftstorage.{module}" for each in self._harnesses for module in each.modules})
        self.max_input_bytes = 1 + max(each.max_input_bytes for each in self._harnesses)

    def execute(self, data: bytes) -> bool:
        """Return whether the parser has accepted the input. Any exception is a finding."""
        harness = self._harnesses[int.from_bytes(data[:1]) % len(self._harnesses)]
        try:
            return harness.check(data[1 : 1 + harness.max_input_bytes])
        except harness.allowed_errors:
            return False
