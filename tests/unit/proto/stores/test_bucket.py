"""How a bucket store treats errors and listings. Its client is a mock that keeps the files in memory."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from obstore import exceptions
from obstore.store import MemoryStore
from raftstorage.proto.stores import bucket
from raftstorage.proto.stores.bucket import BucketStore
from raftstorage.proto.stores.interface import Archived, Exists, Missing, Refused, StoreError, Unavailable

from tests.support.mock_bucket import fill_temporary_file


@pytest.fixture
def store(monkeypatch, nobody):
    for name, value in {
        "AWS_ACCESS_KEY_ID": "key",
        "AWS_SECRET_ACCESS_KEY": "secret",
        "AWS_ENDPOINT_URL": f"http://{nobody}",
        "AWS_EC2_METADATA_DISABLED": "true",
    }.items():
        monkeypatch.setenv(name, value)
    memory = MemoryStore()
    monkeypatch.setattr("obstore.store.from_url", lambda *_, **__: memory)
    monkeypatch.setattr(bucket, "CONFLICT_BACKOFF_SECONDS", 0)
    monkeypatch.setattr(bucket, "find_bucket_region", lambda _: "")
    store = BucketStore("s3://bucket", retry_policy=(1, 1, 0))
    store._obstore = Mock(wraps=store._obstore, exceptions=exceptions)
    return store


def respond(status, body=""):
    return exceptions.GenericError(f"Server returned non-2xx status code: {status} Text: {body}")


def fail_deletion(code):
    return exceptions.GenericError(f"Bulk delete request failed for key name: why (code: {code})")


def fail_connection(details):
    return exceptions.GenericError(
        f"GET http://user:secret@host/name?secret - HTTP error\n\nDebug source: {details}"
    )


@pytest.mark.parametrize(
    ("error", "kind", "ending"),
    [
        (FileNotFoundError("NoSuchKey"), Missing, "name is missing"),
        (FileNotFoundError("status code: 404 NoSuchBucket"), StoreError, "NoSuchBucket"),
        (respond(399), Unavailable, "399 Text"),
        (respond(400, "<Code>Bad</Code> <Message>two\n words</Message>"), StoreError, "name: Bad: two words"),
        (respond(400, '{"message": "words"}'), StoreError, "name: words"),
        (respond(400, "<Code>RequestTimeout</Code>"), Unavailable, "400 Text: RequestTimeout"),
        (respond(400, "bad Checksum"), StoreError, "do not support checksums"),
        (respond(403), Refused, "403 Text"),
        (respond(403, "InvalidObjectState"), Archived, "archive objects"),
        (respond(409, "<html>secret</html>"), Refused, "409 Text"),
        (respond(409, "<Code>OperationAborted</Code>"), Unavailable, "OperationAborted"),
        (respond(429), Unavailable, "429 Text"),
        (respond(499), StoreError, "499 Text"),
        (respond(500, "bad checksum"), Unavailable, "bad checksum"),
        (respond(501), StoreError, "501 Text"),
        (respond(503), Unavailable, "503 Text"),
        (exceptions.PermissionDeniedError("first - last"), Refused, "name: last"),
        (exceptions.AlreadyExistsError("immutable"), Refused, "immutable"),
        (fail_deletion("403"), Refused, "(code: 403)"),
        (fail_deletion("429"), Unavailable, "(code: 429)"),
        (fail_deletion("500"), Unavailable, "(code: 500)"),
        (fail_connection(""), Unavailable, "name: the connection failed (http://host)"),
        (fail_connection('error: "outer" message: "inner"'), Unavailable, "name: inner (http://host)"),
        (fail_connection("TimedOut"), Unavailable, "name: the request timed out (http://host)"),
        (fail_connection("InvalidCertificate(Expired)"), StoreError, "the CA's certificate"),
    ],
)
def test_the_class_and_the_message_of_an_error(store, error, kind, ending):
    store._obstore.get_range.side_effect = error
    with pytest.raises(StoreError) as raised:
        store.read("name", 0, 1)
    assert type(raised.value) is kind and str(raised.value).endswith(ending)
    assert getattr(raised.value, "is_busy", False) == ending.startswith(("429", "503"))


@pytest.mark.parametrize(
    ("errors", "kind", "reason"),
    [
        ([None, exceptions.PreconditionError("412")], None, ""),
        ([None, exceptions.PermissionDeniedError("write once")], None, ""),
        ([respond(500), None, exceptions.AlreadyExistsError("412")], None, ""),
        (
            [exceptions.AlreadyExistsError("status code: 409")] * 3 + [None, exceptions.PreconditionError("")],
            None,
            "",
        ),
        ([exceptions.AlreadyExistsError("status code: 409")] * 8, Unavailable, "conflicting request"),
        ([exceptions.PreconditionError("status code: 412")], Exists, "already exists"),
        ([None, None], StoreError, "it overwrote"),
        ([None, respond(500)], Unavailable, "500"),
        ([respond(501)], StoreError, "does not support conditional PUT"),
        ([respond(400, "<Code>NotImplemented</Code>")], StoreError, "does not support conditional PUT"),
        ([respond(400, "If-None-Match")], StoreError, "does not support conditional PUT"),
        ([respond(501, "Checksum")], StoreError, "do not support checksums"),
        ([respond(400)], StoreError, "400 Text$"),
    ],
)
def test_the_first_creation_probes_for_conditional_put(store, errors, kind, reason):
    store._obstore.put.side_effect = [*errors, None]
    with pytest.raises(kind, match=reason) if kind else nullcontext():
        store.create("name", b"data")
        store.create("second", b"data")
    assert [call.kwargs for call in store._obstore.put.mock_calls] == [{"mode": "create"}] * (
        len(errors) + (not kind)
    )


@pytest.mark.parametrize(
    "error", [respond(403), FileNotFoundError("NoSuchUpload")], ids=["locked", "lost response"]
)
@pytest.mark.parametrize("stored", [None, b"da", b"data"])
def test_a_failed_upload_counts_only_if_the_store_has_the_whole_file(store, error, stored):
    if stored:
        store.create("name", stored)
    temporary = fill_temporary_file(store, b"data")
    store._obstore.put.side_effect = error
    with nullcontext() if stored == b"data" else pytest.raises((Refused, Missing)):
        store.move_in(temporary, "name")


@pytest.mark.parametrize("size", range(6))
def test_reads_end_with_the_file(store, monkeypatch, size):
    monkeypatch.setattr(bucket, "PART_BYTES", 2)
    store.create("name", data := bytes(range(size)))
    assert b"".join(store.stream("name")) == data
    assert store._obstore.get_range.call_count == size // 2 + 1
    assert [store.read("name", 1, length) for length in (0, 1, 9)] == [b"", data[1:2], data[1:]]


@pytest.mark.parametrize("limit", [1, 2, 3, 4, 100])
@pytest.mark.parametrize("skipped", [0, 5, 100])
def test_a_listing_has_the_names_with_its_prefix_however_much_is_buffered(store, monkeypatch, limit, skipped):
    monkeypatch.setattr(bucket, "MAX_SKIPPED_FILES", skipped)
    monkeypatch.setattr(bucket, "MAX_BUFFERED_FILES", limit)
    monkeypatch.setattr(bucket, "MAX_BUFFERED_TOP_LEVEL_FILES", limit)
    names = ["A-1", "A-2", "A-3", "C-1", "C-2", "C-3", "d/a1", "d/a2", "d/b1", "d/b2", "e"]
    for name in names:
        store.create(name, b"")
    for prefix in ("A-", "B-", "C-", "F-", "d/", "d/a", "d/b", "d/c", "e"):
        assert [each.name for each in store.files(prefix)] == [each for each in names if each.startswith(prefix)]
    assert sorted(store.names()) == [*names[:6], "d", "e"]
