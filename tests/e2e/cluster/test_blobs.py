"""Blob transfers during node failures, and a client's memory use for a large blob."""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from raftstorage.client.cluster.calls import blobs

from tests.support.commits import commit_blob

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster

MEGABYTE = 1 << 20
#: Maximum memory growth of a client, regardless of blob size.
GROWTH = 64 * MEGABYTE
SIZE = 24 * MEGABYTE + 321


@pytest.fixture
def data(rng: random.Random) -> bytes:
    return rng.randbytes(SIZE)


@pytest.mark.parametrize("how", ["kill", "pause"])
def test_the_leader_dies_or_hangs_in_the_middle_of_an_upload(
    cluster: LocalCluster,
    open_storage: Callable[..., Any],
    tmp_path: Path,
    data: bytes,
    monkeypatch: pytest.MonkeyPatch,
    how: str,
) -> None:
    real = os.pread
    injected: list[int] = []

    def read_with_fault(descriptor: int, count: int, offset: int) -> bytes:
        if offset >= SIZE // 2 and not injected:
            injected.append(cluster.leader(timeout=30))
            getattr(cluster, how)(injected[0])
        return real(descriptor, count, offset)

    monkeypatch.setattr(blobs.os, "pread", read_with_fault)
    writer = open_storage(cluster.addresses, blob_dir=tmp_path / "writer", wait_timeout=60.0)
    oid, tid = commit_blob(writer, tmp_path / "source", data)
    assert injected
    reader = open_storage(
        cluster.addresses, blob_dir=tmp_path / "reader", consistency="linearizable", wait_timeout=60.0
    )
    assert Path(reader.loadBlob(oid, tid)).read_bytes() == data
    if how == "pause":
        cluster.resume(injected[0])


@pytest.mark.parametrize("how", ["kill", "pause"])
def test_the_replica_dies_or_hangs_in_the_middle_of_a_download(
    cluster: LocalCluster,
    open_storage: Callable[..., Any],
    tmp_path: Path,
    data: bytes,
    monkeypatch: pytest.MonkeyPatch,
    how: str,
) -> None:
    oid, tid = commit_blob(
        open_storage(cluster.addresses, blob_dir=tmp_path / "writer"), tmp_path / "source", data
    )
    numbers = {cluster.address(i): i for i in range(len(cluster))}
    real = blobs.FileSink.put
    injected: list[int] = []
    received = 0
    sources = set()

    def write_with_fault(self: blobs.FileSink, piece: bytes, address: str) -> None:
        nonlocal received
        received += len(piece)
        sources.add(address)
        if received >= SIZE // 2 and not injected:
            injected.append(numbers[address])
            getattr(cluster, how)(injected[0])
        real(self, piece, address)

    monkeypatch.setattr(blobs.FileSink, "put", write_with_fault)
    reader = open_storage(
        cluster.addresses, blob_dir=tmp_path / "reader", consistency="linearizable", wait_timeout=60.0
    )
    reader.sync(True)
    assert Path(reader.loadBlob(oid, tid)).read_bytes() == data
    assert injected
    assert len(sources) > 1
    assert received == SIZE  # nothing was fetched twice
    if how == "pause":
        cluster.resume(injected[0])


def test_blobs_survive_a_cold_restart(
    cluster: LocalCluster, open_storage: Callable[..., Any], tmp_path: Path, data: bytes
) -> None:
    writer = open_storage(cluster.addresses, blob_dir=tmp_path / "writer")
    oid, tid = commit_blob(writer, tmp_path / "source", data)
    writer.close()
    for number in range(len(cluster)):
        cluster.kill(number)
    cluster.start_all()
    reader = open_storage(cluster.addresses, blob_dir=tmp_path / "reader")
    assert Path(reader.loadBlob(oid, tid)).read_bytes() == data


def test_a_large_blob_takes_little_memory(
    cluster: LocalCluster, disk_directory: Path, pytestconfig: pytest.Config
) -> None:
    megabytes = pytestconfig.option.blob_megabytes
    client_dir = disk_directory / "client"
    client_dir.mkdir()
    done = subprocess.run(
        [sys.executable, "-m", "tests.support.blob_client", cluster.addresses, str(client_dir), str(megabytes)],
        capture_output=True,
        text=True,
        timeout=30 + megabytes,
        cwd=Path(__file__).parents[3],
    )
    assert done.returncode == 0, done.stderr
    measured = json.loads(done.stdout)
    print(measured)
    assert measured["same"]
    assert measured["write"]["growth"] < GROWTH
    assert measured["read"]["growth"] < GROWTH
