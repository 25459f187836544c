from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from raftstorage.client.backup.keys import create_key_file
from raftstorage.proto.stores import retries
from raftstorage.proto.stores.interface import BACKUP_KEY_VARIABLE

from tests.unit.ops.backups.object_store import ObjectStore


@pytest.fixture(autouse=True)
def _use_small_trust_store(small_trust_store: None) -> None:
    """Many tests in this directory open a bucket hundreds of times."""


@pytest.fixture(scope="session")
def s3() -> Iterator[ObjectStore]:
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv("MOTO_S3_DEFAULT_MAX_KEYS", "9")  # split listings into many pages
        store = ObjectStore()
        yield store
        store.close()


@pytest.fixture
def bucket(s3: ObjectStore, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The URL of an empty bucket. Credentials come only from environment variables, and retries are rapid."""
    for name, value in {
        "AWS_ACCESS_KEY_ID": "key",
        "AWS_SECRET_ACCESS_KEY": "secret",
        "AWS_REGION": "us-east-1",
        "AWS_ENDPOINT_URL": s3.url,
        "AWS_EC2_METADATA_DISABLED": "true",
    }.items():
        monkeypatch.setenv(name, value)
    for name, seconds in {"MIN_BACKOFF": 0.001, "MAX_BACKOFF": 0.01, "DELETION_RETRY": 0.5}.items():
        monkeypatch.setattr(retries, f"{name}_SECONDS", seconds)
    name = f"bucket-{abs(hash(request.node.nodeid)):x}"
    s3.make_bucket(name)
    s3.requests.clear()
    yield f"s3://{name}"
    s3.choose_fault = lambda request: None


@pytest.fixture
def key_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A new key file, which encrypts every backup of the test."""
    create_key_file(path := tmp_path / "backup.key")
    monkeypatch.setenv(BACKUP_KEY_VARIABLE, str(path))
    return path
