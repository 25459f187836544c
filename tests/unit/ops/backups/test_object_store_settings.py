"""Buckets in other regions and accounts, and Azure's refusals. The stores are mocks on loopback."""

from __future__ import annotations

import re
from contextlib import nullcontext
from io import BytesIO
from types import SimpleNamespace

import google_crc32c
import pytest
from raftstorage.client.backup.locations import open_store
from raftstorage.ops.offloading import repair
from raftstorage.proto.stores.directory import DirectoryStore
from raftstorage.proto.stores.interface import Archived, Exists, Refused, StoreError, Unavailable
from raftstorage.proto.stores.locations import open_blob_store

from tests.unit.ops.backups.object_store import Fault


def test_every_kind_of_first_read_finds_the_region(bucket, s3):
    open_store(bucket).create("file", b"data")
    moved = Fault(301, "PermanentRedirect", headers={"x-amz-bucket-region": "eu-west-1"})
    s3.choose_fault = lambda request: None if "/eu-west-1/" in request.headers.get("authorization", "") else moved
    assert open_store(bucket).read("file", 0, 4) == b"data"
    assert open_store(bucket).stat("file").size == 4
    assert open_store(bucket).names() == ["file"]
    open_blob_store(bucket).create("new", b"data")
    assert [each.name for each in open_store(bucket).files("")] == ["file", "new"]


def test_prefixed_variables_apply_only_to_backups(bucket, s3, monkeypatch):
    monkeypatch.setenv("RAFTSTORAGE_BACKUP_AWS_ACCESS_KEY_ID", "other")
    monkeypatch.setenv("RAFTSTORAGE_BACKUP_AWS_ENDPOINT_URL", f"{s3.url}/elsewhere")
    monkeypatch.setenv("RAFTSTORAGE_BACKUP_AWS_REQUEST_CHECKSUM_CALCULATION", "when_required")
    open_store(bucket).stat("file")
    open_blob_store(bucket).stat("file")
    backup, blobs = s3.requests
    assert "=other/" in backup.headers["authorization"] and backup.path.startswith("/elsewhere/")
    assert "=key/" in blobs.headers["authorization"] and blobs.path.startswith("/bucket-")


def test_prefixed_variables_apply_only_to_the_blob_store(bucket, s3, monkeypatch):
    settings = {"ACCESS_KEY_ID": "other", "ENDPOINT_URL": f"{s3.url}/elsewhere", "ALLOW_HTTP": "true", "PAGER": ""}
    for name, value in settings.items():
        monkeypatch.setenv(f"RAFTSTORAGE_BLOB_STORE_AWS_{name}", value)
    open_blob_store(bucket).stat("file")
    open_store(bucket).stat("file")
    blobs, backup = s3.requests
    assert "=other/" in blobs.headers["authorization"] and blobs.path.startswith("/elsewhere/")
    assert "=key/" in backup.headers["authorization"] and backup.path.startswith("/bucket-")


@pytest.mark.parametrize("own", ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"])
@pytest.mark.parametrize("rival", ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"])
def test_the_endpoint_region_and_keys_of_a_backup_take_precedence(bucket, s3, monkeypatch, own, rival):
    monkeypatch.setenv(rival, s3.url)
    monkeypatch.setenv("AWS_SESSION_TOKEN", "token")
    prefixed = {own: f"{s3.url}/own", "AWS_DEFAULT_REGION": "eu-west-1", "AWS_ACCESS_KEY_ID": "other"}
    for name, value in (prefixed | {"AWS_CREDENTIAL_EXPIRATION": "2100-01-01"}).items():
        monkeypatch.setenv(f"RAFTSTORAGE_BACKUP_{name}", value)
    open_store(bucket).stat("file")
    open_blob_store(bucket).stat("file")
    backup, blobs = s3.requests
    assert backup.path.startswith("/own/") and blobs.path.startswith("/bucket-")
    assert re.search("=other/.*/eu-west-1/", backup.headers["authorization"])
    assert re.search("=key/.*/us-east-1/", blobs.headers["authorization"])
    assert [each.headers.get("x-amz-security-token") for each in s3.requests] == [None, "token"]


def test_a_backup_with_a_web_identity_does_not_use_the_keys_of_the_blob_store(bucket, s3, monkeypatch, tmp_path):
    for name, value in {
        "AWS_ROLE_ARN": "arn:aws:iam::000000000000:role/backup",
        "AWS_WEB_IDENTITY_TOKEN_FILE": str(tmp_path / "missing-token"),
        "AWS_ENDPOINT_URL_STS": s3.url,
    }.items():
        monkeypatch.setenv(name if "STS" in name else f"RAFTSTORAGE_BACKUP_{name}", value)
    monkeypatch.setenv("AWS_METADATA_ENDPOINT", s3.url)
    with pytest.raises(StoreError, match="missing-token"):
        open_store(bucket).stat("file")
    assert s3.requests == []


def test_a_backup_with_a_signature_does_not_use_the_key_of_the_blob_store(bucket, s3, monkeypatch):
    for name, value in {"ACCOUNT_NAME": "dummy", "ACCOUNT_KEY": "ZHVtbXk=", "ENDPOINT": f"{s3.url}/dummy"}.items():
        monkeypatch.setenv(f"AZURE_STORAGE_{name}", value)
    monkeypatch.setenv("RAFTSTORAGE_BACKUP_AZURE_STORAGE_SAS_TOKEN", "sig=dummy")
    s3.choose_fault = lambda _: Fault(404)
    open_store("az://container/site").stat("file")
    open_blob_store("az://container/site").stat("file")
    assert [("sig=dummy" in each.path, "authorization" in each.headers) for each in s3.requests] == [
        (True, False),
        (False, True),
    ]


@pytest.mark.parametrize("conflicts", [1, 100])
def test_a_conflict_is_not_taken_for_an_existing_file(bucket, s3, conflicts):
    faults = [Fault(409, "ConditionalRequestConflict")] * conflicts
    s3.choose_fault = lambda request: faults.pop() if faults and request.method == "PUT" else None
    store = open_store(bucket)
    with pytest.raises(Unavailable) if conflicts > 1 else nullcontext():
        store.create("file", b"data")
    assert (store.stat("file") is not None) == (conflicts == 1)


def test_a_failed_condition_at_azure_means_that_the_file_exists(bucket, s3, monkeypatch):
    for name, value in {"ACCOUNT_NAME": "dummy", "ACCOUNT_KEY": "ZHVtbXk=", "ENDPOINT": f"{s3.url}/dummy"}.items():
        monkeypatch.setenv(f"AZURE_STORAGE_{name}", value)
    s3.choose_fault = lambda request: Fault(412, "ConditionNotMet") if request.method == "PUT" else Fault(404)
    with pytest.raises(Exists):
        open_store("az://container/site").create("file", b"data")


@pytest.mark.parametrize("status", [403, 409, 412, 429, 503])
def test_a_deletion_that_azure_refuses_is_not_an_outage(bucket, s3, monkeypatch, status):
    for name, value in {"ACCOUNT_NAME": "dummy", "ACCOUNT_KEY": "ZHVtbXk=", "ENDPOINT": f"{s3.url}/dummy"}.items():
        monkeypatch.setenv(f"AZURE_STORAGE_{name}", value)
    body = f"--b\r\nContent-Type: application/http\r\nContent-ID: 0\r\n\r\nHTTP/1.1 {status} No\r\n\r\n--b--\r\n"
    s3.choose_fault = lambda _: Fault(202, body=body, headers={"Content-Type": "multipart/mixed; boundary=b"})
    with pytest.raises(Refused if status < 429 else Unavailable):
        open_store("az://container/site").remove("file")


def test_repair_replaces_an_archived_object_that_cannot_be_overwritten(tmp_path):
    class MockArchiveTier(DirectoryStore):
        def open_writer(self, name, size_hint=0):
            if self.stat(name):
                raise Archived(name)
            return super().open_writer(name, size_hint)

    (tmp_path / "key").write_bytes(b"cold")
    blob = SimpleNamespace(key="key", size=4, crc32c=google_crc32c.value(b"warm"))
    repair._replace_object(MockArchiveTier(tmp_path), blob, BytesIO(b"warm"))
    assert (tmp_path / "key").read_bytes() == b"warm"
