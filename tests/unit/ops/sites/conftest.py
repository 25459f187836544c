"""Fixtures for the tests of cross-site replication."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from raftstorage.client.cluster import Cluster


@pytest.fixture
def opened(tmp_path: Path) -> Iterator[Callable[[str], Cluster]]:
    clusters: list[Cluster] = []

    def open_(name: str) -> Cluster:
        cluster = Cluster(f"embedded:{tmp_path / name}", name=name)
        clusters.append(cluster)
        cluster.open(timeout=10.0)
        return cluster

    yield open_
    for cluster in clusters:
        cluster.close()
