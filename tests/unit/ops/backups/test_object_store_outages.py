"""Requests and jobs while a mock S3 store throttles or fails. Outages are counted in requests, not in seconds."""

import signal
import subprocess
import sys
import threading

import pytest
from raftstorage.client import open as open_database
from raftstorage.client.backup.locations import open_store
from raftstorage.node.service.reads import blob_store_reader
from raftstorage.node.upkeep.runner import SILENCE_SECONDS
from raftstorage.proto.stores import bucket as bucket_module
from raftstorage.proto.stores import retries
from raftstorage.proto.stores.interface import Exists, StoreError, Unavailable
from raftstorage.proto.stores.locations import open_blob_store

from tests.support.in_process import start_nodes
from tests.support.mock_bucket import fill_temporary_file
from tests.unit.ops.backups.object_store import Fault

pytestmark = pytest.mark.integration

#: More failures than any limit on the number of attempts would allow.
OUTAGE_REQUESTS = 20
SHORT_ATTEMPTS = retries.SHORT_RETRY_POLICY[2] + 1
FAULTS = {
    "503": Fault(503, "SlowDown"),
    "503 from a proxy": Fault(503, body="no healthy upstream"),
    "429": Fault(429, "TooManyRequests"),
    "500": Fault(500, "InternalError"),
    "closed": Fault(taken=0),
    "reset": Fault(taken=0, is_reset=True),
}


def fail_requests(s3, fault, count=OUTAGE_REQUESTS, matches=lambda request: True):
    """Fail the next `count` matching requests, and return the faults that remain."""
    faults = [fault] * count
    s3.choose_fault = lambda request: faults.pop() if faults and matches(request) else None
    s3.requests.clear()
    return faults


def write(store, name, data):
    with store.open_writer(name) as writer:
        writer.write(data)
    return name


def move_in(store, name):
    store.move_in(fill_temporary_file(store, b"new"), name)


@pytest.fixture
def store(bucket):
    """A store in a bucket that has worked, with the file `folder/old`."""
    open_store(bucket).create("folder/old", b"old")
    return open_store(bucket)  # a job opens several stores


@pytest.fixture
def rapid_short_retries(monkeypatch):
    """Leave all retries of the short policy to `Backoff`, because the policy has obstore's default pauses."""
    monkeypatch.setattr(retries, "SHORT_RETRY_POLICY", (15, 15, 0))


@pytest.fixture
def minimal_pauses(bucket, monkeypatch):
    monkeypatch.setattr(retries, "MAX_BACKOFF_SECONDS", 2 * retries.MIN_BACKOFF_SECONDS)


@pytest.mark.parametrize("fault", FAULTS.values(), ids=FAULTS)
def test_every_request_outlasts_an_outage(rapid_short_retries, minimal_pauses, s3, store, fault, monkeypatch):
    monkeypatch.setattr(retries, "DELETION_RETRY_SECONDS", 60)
    is_put = lambda request: request.method == "PUT"  # noqa: E731
    for request, result, *matches in [
        (lambda: store.read("folder/old", 0, 9), b"old"),
        (lambda: store.stat("folder/old").size, 3),
        (lambda: [file.name for file in store.files("folder/")], ["folder/old"]),
        (store.names, ["folder"]),
        (lambda: store.create("probed", b"new"), None, is_put),
        (lambda: store.create("created", b"new"), None),
        (lambda: write(store, "written", b"new"), "written"),
        (lambda: move_in(store, "moved"), None),
        (lambda: store.remove("folder/old"), fault not in (FAULTS["503"], FAULTS["429"])),  # may arrive late
    ]:
        remaining = fail_requests(s3, fault, OUTAGE_REQUESTS, *matches)
        assert (request(), remaining) == (result, [])
    assert {name: store.read(name, 0, 9) for name in store.names()} == dict.fromkeys(
        ["probed", "created", "written", "moved"], b"new"
    )


@pytest.mark.parametrize("step", ["uploads", "partNumber=2", "?uploadId"])
def test_every_step_of_a_streamed_upload_outlasts_an_outage(s3, store, step):
    data = bytes(bucket_module.PART_BYTES) + b"end"
    remaining = fail_requests(s3, FAULTS["reset"], matches=lambda request: step in request.path)
    write(store, "large", data)
    assert not remaining
    assert store.read("large", bucket_module.PART_BYTES, 9) == b"end"


def test_a_retried_conditional_put_overwrites_nothing(s3, store):
    store.create("probed", b"")
    fail_requests(s3, FAULTS["reset"])
    with pytest.raises(Exists):
        store.create("folder/old", b"new")
    assert store.read("folder/old", 0, 9) == b"old"


@pytest.mark.parametrize("fault", ["503 from a proxy", "reset"])
def test_a_later_page_of_the_first_listing_outlasts_an_outage(rapid_short_retries, s3, bucket, fault, monkeypatch):
    names = [f"folder/{number:02}" for number in range(12)]
    store = open_store(bucket)
    for name in names:
        write(store, name, b"")
    retries.get_health.cache_clear()
    list_pages = store._obstore.list  # obstore would otherwise collect both pages into one chunk
    monkeypatch.setattr(store._obstore, "list", lambda *args, **kwargs: list_pages(*args, **kwargs, chunk_size=1))
    remaining = fail_requests(s3, FAULTS[fault], matches=lambda request: "continuation-token" in request.path)
    assert [file.name for file in open_store(bucket).files("folder/")] == names
    assert not remaining


@pytest.mark.parametrize(
    ("fault", "attempts"),
    [
        (FAULTS["503 from a proxy"], SHORT_ATTEMPTS),
        (FAULTS["reset"], SHORT_ATTEMPTS),
        (Fault(200, body="<html>a web site"), 1),
        (Fault(403, "InvalidAccessKeyId"), 2),
    ],
)
def test_a_wrong_endpoint_or_credential_fails_quickly(s3, bucket, fault, attempts):
    fail_requests(s3, fault)
    with pytest.raises(StoreError):
        open_store(bucket).names()
    assert len(s3.requests) == attempts


@pytest.mark.parametrize("fault", ["503", "429", "500"])
def test_the_first_request_outlasts_errors_that_come_from_a_store(rapid_short_retries, s3, bucket, fault):
    remaining = fail_requests(s3, FAULTS[fault])
    assert (open_store(bucket).names(), remaining) == ([], [])


def test_a_credential_that_expires_is_not_retried(s3, store):
    fail_requests(s3, Fault(403, "ExpiredToken"))
    with pytest.raises(StoreError, match="ExpiredToken"):
        store.read("folder/old", 0, 9)
    assert len(s3.requests) == 1


def test_a_node_keeps_its_own_limits(s3, bucket, store):
    fail_requests(s3, FAULTS["503"])
    with pytest.raises(Unavailable):
        open_blob_store(bucket, blob_store_reader.RETRY_POLICY).read("folder/old", 0, 9)
    assert len(s3.requests) <= blob_store_reader.RETRY_POLICY[2] + 1


def test_a_job_waits_only_once_for_a_store_that_stays_down(rapid_short_retries, s3, bucket, store, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(retries, "RETRY_POLICY", (120, 0, 0))
        impatient = open_store(bucket)
    s3.choose_fault = lambda request: FAULTS["503"]
    monkeypatch.setattr(bucket_module, "_elapsed_seconds", lambda text: retries.RETRY_POLICY[1])
    with pytest.raises(Unavailable):
        impatient.names()
    monkeypatch.setattr(bucket_module, "_elapsed_seconds", lambda text: 0)
    fail_requests(s3, FAULTS["503"], 1)
    with pytest.raises(Unavailable):
        store.names()
    assert store.names() == ["folder"]
    remaining = fail_requests(s3, FAULTS["503"])  # the next outage is outlasted again
    assert (store.names(), remaining) == (["folder"], [])


def test_the_time_of_obstores_own_retries_is_known(s3, bucket, store, monkeypatch):
    monkeypatch.setattr(retries, "RETRY_POLICY", (120, 1, 10_000))
    s3.choose_fault = lambda request: FAULTS["503"]
    with pytest.raises(Unavailable) as caught:
        open_store(bucket).read("folder/old", 0, 9)
    assert bucket_module._elapsed_seconds(str(caught.value.__cause__)) >= 1


def test_a_deletion_does_not_wait_for_the_end_of_an_outage(rapid_short_retries, s3, store, monkeypatch):
    monkeypatch.setattr(retries, "DELETION_RETRY_SECONDS", 0.001)
    remaining = fail_requests(s3, FAULTS["503"])
    with pytest.raises(Unavailable):
        store.remove("folder/old")
    assert remaining
    assert store.stat("folder/old") is not None  # other requests still wait


def test_the_limits_outlast_a_minute_and_end_before_a_node_kills_the_job():
    request_seconds, retry_seconds, max_retries = retries.RETRY_POLICY
    assert 60 + retries.MAX_BACKOFF_SECONDS < retry_seconds < max_retries * retries.MIN_BACKOFF_SECONDS
    assert 2 * retry_seconds + request_seconds < SILENCE_SECONDS


@pytest.mark.parametrize(("options", "number"), [([], signal.SIGINT), (["--all"], signal.SIGTERM)])
def test_a_signal_ends_a_backup_during_its_retries(s3, bucket, tmp_path, options, number):
    is_retrying, failed = threading.Event(), []

    def fail_segments(request):
        if request.method != "PUT" or "segments/" not in request.path:
            return None
        failed.append(request)
        if len(failed) > 1:
            is_retrying.set()
        return FAULTS["503"]

    s3.choose_fault = fail_segments
    with start_nodes(tmp_path) as cluster:
        open_database(source := cluster.addresses).close()  # commits the root object
        command = [sys.executable, "-P", "-m", "raftstorage", "backup", bucket, "--cluster", source, *options]
        with subprocess.Popen(command) as process:
            try:
                assert is_retrying.wait(60)
                process.send_signal(number)
                assert process.wait(60) == 128 + number  # the retries would take longer
            finally:
                process.kill()


@pytest.mark.parametrize(("fault", "is_busy"), [("503", True), ("429", True), ("500", False), ("reset", False)])
def test_throttling_is_distinguished_from_other_failures(s3, bucket, fault, is_busy):
    fail_requests(s3, FAULTS[fault])
    with pytest.raises(Unavailable) as caught:
        open_blob_store(bucket, (15, 0, 0)).read("object", 0, 1)
    assert caught.value.is_busy == is_busy
