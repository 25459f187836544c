"""Very large transactions succeed with the default settings, because other storages have no such limits."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest
from raftstorage.client import ClientStorage
from raftstorage.ops.local import LocalCluster
from ZODB.utils import maxtid, p64, z64

from tests.support.commits import commit
from tests.support.memory import PeakMemoryMeter
from tests.support.worker import Worker

MIB = 1 << 20
#: The number of records that `zodbupdate` stores in one transaction.
RECORDS = 100_001
#: Allowed growth over an idle node: RocksDB's tables, the newest log entries, and a few fragments.
MAX_GROWTH = 250 * MIB


@pytest.mark.nightly
def test_a_hundred_thousand_records_and_one_of_100_mb(disk_directory: Path) -> None:
    with (
        LocalCluster(3, disk_directory / "cluster") as cluster,
        contextlib.closing(ClientStorage(cluster.addresses, wait_timeout=120.0)) as storage,
        contextlib.closing(ClientStorage(cluster.addresses, wait_timeout=120.0)) as other,
    ):
        oid = p64(1 << 40)
        serial = commit(other, {oid: (z64, b"0")})
        meters = [PeakMemoryMeter(cluster.pid(i)) for i in cluster.members]

        def small_one(number: int) -> None:
            nonlocal serial
            serial = commit(other, {oid: (serial, b"%d" % number)})

        with Worker(small_one, pause=0.05) as small_writer:
            written = {p64(number): (z64, b"%06d" % number + bytes(700)) for number in range(1, RECORDS + 1)}
            tid = commit(storage, written)
            largest = bytes(1000) * 100_000
            commit(storage, {p64(1 << 41): (z64, largest)})
        grown = [meter.peak_growth() // MIB for meter in meters]
        assert max(grown) < MAX_GROWTH // MIB, f"memory grew too much; MiB per node: {grown}"
        assert small_writer.count > 10 and other.load(oid)[1] == serial
        for number in (1, 50_000, RECORDS):
            assert other.loadBefore(p64(number), maxtid)[:2] == (written[p64(number)][1], tid)
        assert other.load(p64(1 << 41))[0] == largest
