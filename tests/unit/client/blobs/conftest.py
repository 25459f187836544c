"""Fixtures for blob directories, fake clusters and storages."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry
from raftstorage.client import ClientStorage
from raftstorage.client.blobs import BlobDirectory

from tests.unit.client.blobs.blob_cluster import BlobCluster
from tests.unit.client.blobs.directories import CLUSTER, FakeDownloader


@pytest.fixture
def remote() -> FakeDownloader:
    return FakeDownloader()


@pytest.fixture
def opened(tmp_path: Path, remote: FakeDownloader) -> Iterator[Callable[..., BlobDirectory]]:
    """Provide a function that opens a blob directory, by default at the same path each time."""
    with contextlib.ExitStack() as stack:

        def open_(path: Path = tmp_path / "blobs", cluster: str = CLUSTER, **options: Any) -> BlobDirectory:
            found = BlobDirectory(path, cluster, options.pop("fetch", remote), **options)
            stack.callback(found.close)
            return found

        yield open_


@pytest.fixture
def mock_cluster() -> Iterator[BlobCluster]:
    fake = BlobCluster()
    yield fake
    fake.stop()


@pytest.fixture
def home(tmp_path: Path) -> Path:
    return tmp_path / "blobs"


@pytest.fixture
def source(tmp_path: Path) -> Path:
    """Return the path of the application's source file."""
    return tmp_path / "source"


@pytest.fixture
def open_client(mock_cluster: BlobCluster) -> Iterator[Callable[..., ClientStorage]]:
    opened = []

    def open_(path: Path | None, **options: Any) -> ClientStorage:
        defaults = {"wait_timeout": 5.0, "commit_timeout": 5.0, "registry": CollectorRegistry(), "blob_dir": path}
        opened.append(ClientStorage(mock_cluster.addresses, **defaults | options))
        return opened[-1]

    yield open_
    for storage in opened:
        storage.close()


@pytest.fixture
def storage(open_client: Callable[..., ClientStorage], home: Path) -> ClientStorage:
    return open_client(home)
