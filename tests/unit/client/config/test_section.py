"""The `<raftstorage>` section of a configuration file: parsing, validation and opening the storage."""

from __future__ import annotations

import re
from collections.abc import Iterator
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
import ZConfig
import ZODB.blob
import ZODB.config
from raftstorage.client import ClientDisconnected, ClientStorage
from raftstorage.client.config.options import OPTIONS
from raftstorage.client.config.section import RaftStorageSection
from raftstorage.proto import MAX_RECORD_BYTES_DEFAULT, MAX_TRANSACTION_BYTES_DEFAULT
from raftstorage.proto.settings.node_flags import RECORD_BYTES_CEILING, TRANSACTION_BYTES_CEILING
from raftstorage.proto.util.text import parse_size

from docs.generate.markdown import parse_section

IMPORT = "%import raftstorage.client\n"


def section(text: str) -> RaftStorageSection:
    """Parse the configuration text, and return the storage factory without opening it."""
    schema = ZODB.config.getStorageSchema()
    config, _ = ZConfig.loadConfigFile(schema, StringIO(IMPORT + text))
    assert isinstance(config.storage, RaftStorageSection)
    return config.storage


def test_servers_can_be_repeated_and_listed() -> None:
    made = section(
        "<raftstorage>\n server one:7441\n server two:7441, [::1]:7443\n server three:1 four:2\n</raftstorage>"
    )
    assert made.addresses == ("one:7441", "two:7441", "[::1]:7443", "three:1", "four:2")
    assert made.options == {}


def test_a_host_may_be_named_backup() -> None:
    assert section("<raftstorage>\n uri backup:7441/shop\n</raftstorage>").addresses == ("backup:7441/shop",)


ALL = """
<raftstorage main>
  server one:7441
  name catalogue
  read-only yes
  wait off
  wait-timeout 2.5
  commit-timeout 7
  slow-threshold 3
  commit-first on
  reservations off
  consistency linearizable
  cache-size 20MB
  cache-path /var/cache/records
  read-ahead 100
  warm-start off
  zone north
  storage shop
  blob-dir /var/cache/blobs
  blob-cache-size 2GB
  blob-cache-size-check 5
  shared-blob-dir false
  pack-gc no
  tls /etc/raftstorage/tls
  token-file /etc/raftstorage/token
  other-site far:7441 away:7441
  other-site-tls /etc/raftstorage/far
  metrics-address [::1]:9442
</raftstorage>
"""


def test_every_option_has_a_key_and_is_converted_for_the_constructor() -> None:
    options = section(ALL).options
    limits = section(
        "<raftstorage>\n directory /d\n max-record-bytes 20MB\n max-transaction-bytes 90000\n"
        " exclusive yes\n blob-store s3://b/site\n</raftstorage>"
    ).options
    assert limits == {
        "blob_store": "s3://b/site",
        "max_record_bytes": 20 << 20,
        "max_transaction_bytes": 90_000,
        "exclusive": True,
    }
    assert options == {
        "name": "catalogue",
        "read_only": True,
        "wait": False,
        "wait_timeout": 2.5,
        "commit_timeout": 7.0,
        "slow_threshold": 3.0,
        "commit_first": True,
        "reservations": False,
        "consistency": "linearizable",
        "cache_size": 20 << 20,
        "cache_path": "/var/cache/records",
        "read_ahead": 100,
        "warm_start": False,
        "zone": "north",
        "storage": "shop",
        "blob_dir": "/var/cache/blobs",
        "blob_cache_size": 2 << 30,
        "blob_cache_size_check": 5,
        "shared_blob_dir": False,
        "pack_gc": False,
        "tls": "/etc/raftstorage/tls",
        "token_file": "/etc/raftstorage/token",
        "other_site": ("far:7441", "away:7441"),
        "other_site_tls": "/etc/raftstorage/far",
        "metrics_address": "[::1]:9442",
    }
    assert options.keys() | limits.keys() == OPTIONS.keys()


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "exactly one of `server` and `directory`"),
        ("server a:1\nuri b:1", "exactly one of `server` and `directory`, or a `uri`"),
        ("server a:1\ndirectory /tmp/x", "exactly one of `server` and `directory`"),
        ("server a:1\nblob-store /blobs", "blob-store requires `directory`"),
        ("server a", "not an address of the form host:port: 'a'"),
        ("server a:1\nserver a:99999", "not an address of the form host:port: 'a:99999'"),
        ("server a:1\nmetrics-address 9442", "not an address of the form host:port: '9442'"),
        ("server a:1\nconsistency eventual", "'latest' or 'linearizable', not 'eventual'"),
        ("server a:1\nwait-timeout -1", "not a number of seconds"),
        ("server a:1\nwait-timeout soon", "not a number of seconds: 'soon'.*5m"),
        ("server a:1\nread-only perhaps", "not a valid boolean"),
        ("server a:1\nshared-blob-dir yes", "require blob-dir"),
        ("server a:1\ncache-size 10%", "not a number of bytes: '10%'; write"),
        ("server a:1\nserver-sync perhaps", "server-sync: not a valid boolean"),
        (
            "server a:1\ncolour red\nvar /v\nblob-cachesize 1",
            r"'colour' is not a known key name; 'blob-cachesize' is not .* \(did you mean 'blob-cache-size'\?\)",
        ),
        ("server a:1\nmax-record-bytes 1MB", "require `directory`"),
        ("directory /d\ntls /t", "require `server`: an embedded database has no network connection"),
    ],
)
def test_invalid_sections_are_rejected_before_anything_is_opened(text: str, reason: str) -> None:
    with pytest.raises(ZConfig.ConfigurationError, match=reason):
        section(f"<raftstorage>\n{text}\n</raftstorage>")


def test_values_accept_units() -> None:
    options = section(
        "<raftstorage>\n server a:1\n cache-size 128M\n blob-dir /b\n blob-cache-size 64MiB\n"
        " blob-cache-size-check 10%\n wait-timeout 30s\n commit-timeout 5m\n</raftstorage>"
    ).options
    assert options.pop("blob_dir") == "/b"
    assert options == {
        "cache_size": 128 << 20,
        "blob_cache_size": 64 << 20,
        "blob_cache_size_check": 10,
        "wait_timeout": 30.0,
        "commit_timeout": 300.0,
    }


def other_storage_keys() -> dict[str, list[str]]:
    """Return the keys of other storages' sections, by section name, as their own schemas define them."""
    schema = ZConfig.loadSchemaFile(
        StringIO('<schema><import package="ZODB"/><import package="ZEO"/><import package="relstorage"/></schema>')
    )
    return {
        name: [key for key, _ in schema.gettype(name) if key]
        for name in ("zeoclient", "clientstorage", "relstorage", "filestorage")
    }


@pytest.mark.parametrize("name", ["zeoclient", "clientstorage", "relstorage", "filestorage"])
def test_a_section_of_another_storage_works_with_its_name_and_addresses_changed(
    name: str, caplog: pytest.LogCaptureFixture, nobody: str
) -> None:
    keys = [key for key in other_storage_keys()[name] if key not in ("server", "wait")]
    assert len(keys) > 7
    text = "".join(f" {key} 1\n" for key in keys)  # "1" is valid for every value type
    made = section(f"<raftstorage>\n server {nobody}\n wait no\n{text}</raftstorage>")
    assert made.options["read_only"] is True
    for _ in range(2):
        made.open().close()
    (message,) = (record.message for record in caplog.records if "have no effect" in record.message)
    assert {
        "zeoclient": "client (use cache-path for a persistent cache)",
        "clientstorage": "read-only-fallback (reads continue without a leader)",
        "relstorage": "keep-history (history is kept until a pack)",
        "filestorage": "quota (the nodes store the data)",
    }[name] in message


def test_the_manual_lists_every_key_of_other_storages() -> None:
    page = (Path(__file__).parents[4] / "docs" / "guide" / "migrating.md").read_text()
    named = set(re.findall(r"`([a-z-]+)`", page))
    keys = {key.replace("_", "-") for keys in other_storage_keys().values() for key in keys}
    assert {key for key in keys if not key.startswith("cache-local-dir-")} <= named


def test_keys_of_other_storages_are_translated_to_options() -> None:
    text = "<raftstorage>\n server a:1\n server-sync yes\n client-label app\n cache-local-mb 5\n{}</raftstorage>"
    assert section(text.format("")).options == {
        "consistency": "linearizable",
        "name": "app",
        "cache_size": 5 << 20,
    }
    assert section(text.format(" name own\n consistency snapshot\n")).options == {
        "consistency": "snapshot",
        "name": "own",
        "cache_size": 5 << 20,
    }


@pytest.fixture
def configured_db(tmp_path: Path) -> Iterator[tuple[Any, Path]]:
    """Provide a database opened from a configuration with nested sections, and its directory."""
    text = f"""
    %import raftstorage.client
    <zodb main>
      cache-size 321
      <raftstorage catalogue>
        directory {tmp_path}/one
      </raftstorage>
    </zodb>
    <zodb second>
      <demostorage>
        <raftstorage base>
          directory {tmp_path}/two
          read-only yes
        </raftstorage>
      </demostorage>
    </zodb>
    """
    ClientStorage(f"embedded:{tmp_path}/two").close()
    ZODB.DB(ClientStorage(f"embedded:{tmp_path}/two")).close()
    db = ZODB.config.databaseFromString(text)
    yield db, tmp_path
    for each in db.databases.values():
        each.close()


@pytest.mark.integration
def test_one_file_opens_a_database_and_a_demo_storage(configured_db: tuple[Any, Path]) -> None:
    db, _ = configured_db
    assert db.database_name == "main"
    assert db.getCacheSize() == 321
    assert db.storage.getName() == "catalogue"
    demo = db.databases["second"].storage
    assert demo.base.isReadOnly()
    with db.transaction() as connection:
        connection.root()["here"] = 1
        connection.get_connection("second").root()["there"] = 2
    with db.transaction() as connection:
        assert connection.root()["here"] == 1
        assert connection.get_connection("second").root()["there"] == 2
        assert demo.base.lastTransaction() < demo.lastTransaction()


def test_environment_variables_are_ignored(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("RAFTSTORAGE_SERVER", "a:1")
    monkeypatch.setenv("HOME", str(tmp_path))
    with pytest.raises(ZConfig.ConfigurationError, match="exactly one of `server` and `directory`"):
        section("<raftstorage>\n</raftstorage>")
    assert section("<raftstorage>\n directory ~/x\n</raftstorage>").addresses == "embedded:~/x"


def test_an_unreachable_cluster_raises_after_the_wait_timeout(nobody: str) -> None:
    with pytest.raises(ClientDisconnected, match=re.escape(nobody)):
        section(f"<raftstorage>\n server {nobody}\n wait-timeout 0.2\n</raftstorage>").open()


def test_the_documented_size_limits_match_the_code() -> None:
    descriptions = parse_section(ClientStorage.__doc__, "Args")
    for key, default, maximum in (
        ("max_record_bytes", MAX_RECORD_BYTES_DEFAULT, RECORD_BYTES_CEILING),
        ("max_transaction_bytes", MAX_TRANSACTION_BYTES_DEFAULT, TRANSACTION_BYTES_CEILING),
    ):
        sizes = [parse_size(size) for size in re.findall(r"\d+ [MG]iB", descriptions[key])]
        assert sizes == [default, maximum]


@pytest.mark.parametrize("has_blob_dir", [False, True])
def test_blobstorage_section_is_refused_before_anything_is_created(tmp_path, has_blob_dir):
    keys = f"directory {tmp_path}/data\n" + has_blob_dir * f"blob-dir {tmp_path}/cache\n"
    wrapper = f"<blobstorage>\nblob-dir {tmp_path}/blobs\n<raftstorage>\n{keys}</raftstorage>\n</blobstorage>"
    with pytest.raises(ValueError, match="Remove the wrapper"):
        ZODB.config.storageFromString(f"%import raftstorage.client\n{wrapper}")
    assert not (tmp_path / "data").exists()


@pytest.mark.integration
def test_blobstorage_class_is_refused(tmp_path, db_address, open_storage):
    storage = open_storage(db_address)
    with pytest.raises(ValueError, match="Remove the wrapper"):
        ZODB.blob.BlobStorage(str(tmp_path / "blobs"), storage)


def include_shipped_file(monkeypatch: pytest.MonkeyPatch, uri: str) -> RaftStorageSection:
    monkeypatch.setenv("RAFTSTORAGE_URI", uri)
    return section("%define BLOBCACHE /cache\n%include package:raftstorage.client:zope.conf\n")


SHIPPED_OPTIONS = {
    "cache_size": 128 << 20,
    "blob_dir": "/cache",
    "blob_cache_size": 2 << 30,
}


@pytest.mark.parametrize(
    ("uri", "addresses", "overrides"),
    [
        ("a:1,b:2", ("a:1", "b:2"), {}),
        ("a:1,b:2/shop", ("a:1", "b:2/shop"), {}),
        ("raftstorage://a:1,b:2/shop", ("a:1", "b:2/shop"), {}),
        ("raftstorage://a:1?tls=/tls&cache_size=1MB", ("a:1",), {"tls": "/tls", "cache_size": 1 << 20}),
        ("raftstorage://a:1?commit_first=no&blob_dir=/$b", ("a:1",), {"commit_first": False, "blob_dir": "/$b"}),
        ("embedded:/data", "embedded:/data", {}),
        ("embedded:/data\n", "embedded:/data", {}),
        ("raftstorage+embedded:///data?exclusive=yes", "embedded:/data", {"exclusive": True}),
    ],
)
def test_the_shipped_file_takes_the_database_from_the_environment(
    monkeypatch: pytest.MonkeyPatch, uri: str, addresses: object, overrides: dict[str, object]
) -> None:
    made = include_shipped_file(monkeypatch, uri)
    assert (made.addresses, made.options) == (addresses, SHIPPED_OPTIONS | overrides)


@pytest.mark.parametrize(
    ("uri", "message"),
    [
        ("", "`uri` is empty"),
        ("zeo://a:1", "must start with raftstorage://"),
        ("raftstorage://a:1?blob_cache=1GB", "not a storage option: blob_cache"),
        ("raftstorage://a:1?demostorage=yes", "not a storage option: demostorage"),
        ("raftstorage://a:1?cache_size=big", "cache_size"),
        ("raftstorage://a:1?exclusive=yes", "exclusive requires"),
        ("raftstorage+embedded:///data?tls=/tls", "no network connection"),
    ],
)
def test_the_shipped_file_refuses_an_invalid_uri(monkeypatch: pytest.MonkeyPatch, uri: str, message: str) -> None:
    with pytest.raises(ZConfig.ConfigurationError, match=message):
        include_shipped_file(monkeypatch, uri)


def test_the_shipped_file_names_the_missing_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RAFTSTORAGE_URI", raising=False)
    with pytest.raises(ZConfig.ConfigurationError, match="RAFTSTORAGE_URI"):
        section("%define BLOBCACHE /cache\n%include package:raftstorage.client:zope.conf\n")
