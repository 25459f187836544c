"""Slow listings, limited keys, ignored conditions and mistyped settings, which a mock bucket imitates."""

import asyncio
import os
import re
import time

import pytest
from raftstorage.client.backup.cuts import CutFiles
from raftstorage.client.backup.locations import open_store
from raftstorage.node.main import main
from raftstorage.node.options import NodeOptions
from raftstorage.proto.stores import retries
from raftstorage.proto.stores.interface import Refused, StoreError, Unavailable
from raftstorage.proto.stores.locations import open_blob_store
from raftstorage.proto.stores.validation import SettingsCheck

from tests.support.ledger import run
from tests.support.mock_bucket import Bucket, serve_bucket
from tests.unit.ops.backups.traffic import LOCATION, Site

LISTINGS = {"names": lambda store: store.names(), "files": lambda store: [each.name for each in store.files("")]}
VIRTUAL_HOSTS = "AWS_VIRTUAL_HOSTED_STYLE_REQUEST"


@pytest.fixture
def mock(monkeypatch):
    retries.get_health.cache_clear()
    with serve_bucket(bucket := Bucket()) as variables:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        monkeypatch.delenv("AWS_ENDPOINT_URL_S3")
        bucket.put("site/file", b"data")
        yield bucket


@pytest.mark.parametrize(("listing", "is_key_limited"), [("names", False), ("files", True)])
def test_a_listing_may_take_longer_than_any_other_request(mock, monkeypatch, caplog, listing, is_key_limited):
    for name in ("RETRY_POLICY", "SHORT_RETRY_POLICY"):
        monkeypatch.setattr(retries, name, (1, 60, 9))
    monkeypatch.setattr(retries, "LISTING_CHECK_SECONDS", 0.6)
    mock.denies_missing_files, mock.is_listing_delayed = is_key_limited, lambda: mock.counts["GET"] < 4
    assert LISTINGS[listing](open_store(LOCATION)) == ["file"]
    assert mock.requests - mock.counts["GET"] == 1, "the listing has timed out, and was repeated"
    assert caplog.text.count("delete markers") == 1


@pytest.mark.parametrize("listing", LISTINGS)
def test_the_wait_for_a_listing_ends_when_the_store_stops_responding(mock, monkeypatch, listing):
    monkeypatch.setattr(retries, "RETRY_POLICY", (60, 0, 0))
    monkeypatch.setattr(retries, "LISTING_CHECK_SECONDS", 0)
    (store := open_store(LOCATION)).stat("file")
    mock.is_listing_delayed, mock._respond = lambda: True, lambda *_: (502, b"", "")
    with pytest.raises(Unavailable, match="502"):
        LISTINGS[listing](store)


@pytest.mark.parametrize(("listing", "stalled"), [("names", 0), ("files", 0), ("files", 1)])
def test_each_stalled_listing_is_repeated_once_and_then_awaited(mock, monkeypatch, listing, stalled):
    """The request for the page `stalled` never gets a response, and the next request is slow."""
    monkeypatch.setattr(retries, "LISTING_CHECK_SECONDS", 0)
    requests = {}  # each connection's task, with the number of reads that preceded its first delay
    abandoned = set()

    def is_delayed():
        if asyncio.current_task() in abandoned:
            return True
        if mock.counts["LIST"] != stalled and asyncio.current_task() not in requests:
            return False
        monkeypatch.setattr(retries, "LISTING_STALL_SECONDS", 0)
        reads = mock.counts["GET"] - requests.setdefault(asyncio.current_task(), mock.counts["GET"])
        return reads < (5000 if asyncio.current_task() is next(iter(requests)) else 2)

    names = ["file", *(f"file{number:02}" for number in range(60 * stalled))]
    for name in names:
        mock.put(f"site/{name}", b"")
    mock.page_entries, mock.is_listing_delayed = 55, is_delayed
    for _ in range(2):
        monkeypatch.setattr(retries, "LISTING_STALL_SECONDS", 120)
        mock.counts["LIST"] = 0
        assert LISTINGS[listing](open_store(LOCATION)) == names
        assert len(requests) == 2
        abandoned.add(next(iter(requests)))
        requests.clear()


@pytest.mark.parametrize(("manifests", "listings"), [(500, 1), (5000, 2)])
def test_the_cuts_behind_a_busy_jobs_manifests_take_one_listing(mock, manifests, listings):
    for name in (*(f"BACKUP-{number:04}" for number in range(manifests)), "CUT-1"):
        mock.put(f"site/{name}", b"")
    assert [each.name for each in open_store(LOCATION).files("CUT-")] == ["CUT-1"]
    assert mock.counts["LIST"] == listings


@pytest.mark.integration
def test_readers_repeat_no_listing_needlessly(tmp_path):
    with Site(tmp_path, ["shop"]) as site:
        site.clock.set(time.time_ns() / 1e9)  # gRPC compares its deadlines with the real time
        site.run_pass()
        # The listings are those of the cuts, the default database, the named databases' directories, and "shop".
        # A restore lists each database again at its end, to skip the oids that were issued meanwhile.
        for listings, *words in (
            (4, "backup", "list", LOCATION),
            (3, "restore", LOCATION, "--storage=1", "--dir", tmp_path / "one"),
            (6, "restore", LOCATION, "--all", "--dir", tmp_path / "all"),
        ):
            site.bucket.counts.clear()
            run(*words)
            assert site.bucket.counts["LIST"] == listings, words


@pytest.mark.integration
def test_a_listing_that_a_cleanup_has_overtaken_selects_no_older_cut(tmp_path, monkeypatch):
    with Site(tmp_path) as site:
        site.run_pass()
        site.run_pass()
        cuts = CutFiles(store := open_store(LOCATION))
        outdated = list(store.files("CUT-"))
        site.run_pass()
        store.remove(outdated[0].name)
        with monkeypatch.context() as patch:
            patch.setattr(store, "files", lambda _: iter(outdated))
            for read in (cuts.pin, lambda: next(cuts.read_all())):
                with pytest.raises(Unavailable, match="deleted after it was listed"):
                    read()
        assert next(cuts.read_all()).last == site.db.lastTransaction()


@pytest.mark.parametrize("setting", [None, "true", "false"])
def test_a_key_without_bulk_deletion_deletes(mock, monkeypatch, setting):
    if setting:
        monkeypatch.setenv("AWS_DISABLE_BULK_DELETE", setting)
    for _ in range(2):
        open_store(LOCATION).remove("file")
    assert not mock.files


@pytest.mark.parametrize("status", [400, 403, 405, 409, 451, 501])
def test_a_store_may_refuse_a_deletion_with_any_permanent_status(mock, monkeypatch, status):
    monkeypatch.setattr(retries, "SHORT_RETRY_POLICY", (15, 0, 0))
    mock._delete = lambda name: (status, b"<Error><Code>Locked</Code><Message>retained</Message></Error>", "")
    with pytest.raises(Refused, match="retained"):
        open_store(LOCATION).remove("file")


@pytest.mark.parametrize("open_", [open_store, open_blob_store])
def test_a_denied_read_of_a_missing_file_names_the_permission(mock, open_):
    mock.denies_missing_files = True
    with pytest.raises(Refused, match="s3:ListBucket without a prefix condition") as refusal:
        open_(LOCATION).create("new", b"data")
    assert f"Allow {LOCATION.removeprefix('s3://')}/* in the key's policy" in str(refusal.value)


def test_the_advice_for_a_versioned_bucket_leaves_the_blob_store_working(mock, monkeypatch):
    mock.ignores_conditions = True
    with pytest.raises(StoreError, match="versioning") as refusal:
        open_store(LOCATION).create("first", b"data")
    monkeypatch.setenv(*re.search(r"(\w+)=(\w+)", str(refusal.value)).groups())
    open_store(LOCATION).create("second", b"data")
    mock.ignores_conditions = False
    open_blob_store("s3://plain/blobs").create("first", b"data")


@pytest.mark.parametrize("prefix", ["", "RAFTSTORAGE_BACKUP_"])
@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(
            ("AWS_ENDPOINT_URL", each)
            for each in ("", "127.0.0.1:1", '"http://127.0.0.1"', "http://127.0.0.1:1x", "http://a:s3cret@[::1]/ ")
        ),
        ("AWS_ACCESS_KEY_ID", "s3cret\nkey"),
        ("AWS_SESSION_TOKEN", "s3cret\ntoken"),
        ("AWS_REGION", "us\neast"),
        ("AWS_CONDITIONAL_PUT", "disable"),
        (VIRTUAL_HOSTS, "ture"),
    ],
)
def test_a_mistyped_setting_is_named(mock, monkeypatch, capsys, tmp_path, prefix, name, value):
    monkeypatch.setenv(prefix + name, value)
    with pytest.raises(StoreError, match=rf" {prefix}{name}\b") as refusal:
        open_store(LOCATION)
    assert "s3cret" not in str(refusal.value)
    assert check_node(tmp_path, LOCATION) == 2
    assert prefix + name in capsys.readouterr().err


def test_a_mistyped_setting_of_the_blob_store_fails_only_the_check(mock, monkeypatch, caplog, tmp_path):
    monkeypatch.setenv("RAFTSTORAGE_BLOB_STORE_AWS_ENDPOINT_URL", "127.0.0.1:1")
    NodeOptions(node_id=1, directory=tmp_path, members={1: "127.0.0.1:1"}, blob_store=LOCATION)
    assert "RAFTSTORAGE_BLOB_STORE_AWS_ENDPOINT_URL" in caplog.text
    assert (check_node(tmp_path, LOCATION), check_node(tmp_path, LOCATION, "--blob-store")) == (0, 2)


def check_node(directory, location, option="--backup"):
    return main(["--id=1", f"--dir={directory}", "--member=1=127.0.0.1:1", f"{option}={location}", "--check"])


@pytest.mark.parametrize("location", [LOCATION, "az://container/site"])
def test_the_options_can_be_checked_without_the_credentials(mock, monkeypatch, tmp_path, location):
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    assert check_node(tmp_path, location) == 0


def test_final_line_breaks_and_an_outranked_endpoint_do_no_harm(mock, monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", os.environ["AWS_ENDPOINT_URL"])
    monkeypatch.setenv("AWS_ENDPOINT_URL", "not used")
    for name in ("AWS_ENDPOINT_URL_S3", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_REGION"):
        monkeypatch.setenv(name, os.environ[name] + "\r\n")
    assert open_store(LOCATION).names() == ["file"]


def test_a_panic_that_no_check_foresees_is_an_ordinary_error(mock, monkeypatch):
    monkeypatch.setattr(SettingsCheck, "find_error", lambda _: "")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "two\nlines")
    with pytest.raises(StoreError, match="Check the environment variables"):
        open_store(LOCATION).names()


@pytest.mark.parametrize(
    ("endpoint", "is_virtual", "is_doubtful"),
    [
        ("s3.test", False, False),
        ("backups.test/storage/s3", False, False),
        ("s3.test/backups/", False, True),
        ("backups.s3.test", False, True),
        ("backups.s3.test", True, False),
        ("s3.test/backups", True, False),
        ("other.s3.test", True, True),
        ("s3.test", True, True),
    ],
)
def test_only_a_doubtful_endpoint_gets_a_warning(monkeypatch, endpoint, is_virtual, is_doubtful):
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", f"https://{endpoint}")
    monkeypatch.setenv(VIRTUAL_HOSTS, str(is_virtual))
    assert bool(SettingsCheck("s3", "RAFTSTORAGE_BACKUP_").find_warning("backups")) == is_doubtful


def test_a_backup_in_the_bucket_of_the_endpoint_stays_readable(mock, monkeypatch, caplog):
    monkeypatch.setenv("AWS_ENDPOINT_URL", os.environ["AWS_ENDPOINT_URL"] + "/other")
    with pytest.raises(StoreError, match="AWS_ENDPOINT_URL must not include the bucket"):
        open_store(LOCATION).names()
    monkeypatch.setenv(VIRTUAL_HOSTS, "true")
    assert open_store(LOCATION).names() == open_store(LOCATION).names() == ["file"]
    assert caplog.text.count("bucket backups is ignored") == 1
