"""Option values that would fail later are rejected on opening, and unusual values get a warning."""

import inspect
import math

import pytest
import ZODB.config
from raftstorage import client
from raftstorage.client import ClientStorage
from raftstorage.client.options import DATABASE_OPTIONS, STORAGE_OPTIONS, InvalidOption
from raftstorage.proto.util.text import parse_boolean

pytestmark = pytest.mark.integration

INVALID = [
    *(
        (name, value)
        for name in ("wait_timeout", "commit_timeout")
        for value in (math.nan, 0, -1, None, "5")
    ),
    ("cache_size", None),
    ("cache_size", "5"),
    ("blob_cache_size", -1),
    ("blob_cache_size_check", 100),
    ("max_record_bytes", 1e8),
    ("max_transaction_bytes", "4GB"),
    ("cache_path", False),
    ("blob_dir", b"blobs"),
    ("name", 5),
    ("read_only", b"no"),
    ("registry", False),
    *(("metrics_address", value) for value in (9442, "9442", ":9442", "::1:9442", "localhost:0", "a:65536")),
    ("cache_objects", 1e6),
    ("cache_bytes", None),
    ("pool_size", "7"),
    ("renamed", ["old", "new"]),
    ("databases", []),
]  # fmt: skip
UNUSUAL = [
    {"cache_size": -1},
    {"cache_objects": -1},
    {"cache_bytes": -1},
    {"pool_size": -1},
    {"pack_gc": 2},
    {"blob_cache_size": -1},
    {"commit_timeout": 0, "read_only": True},
]


@pytest.mark.parametrize(("name", "value"), INVALID)
def test_an_invalid_value_is_rejected_before_anything_is_created(name, value, tmp_path):
    options = {"blob_dir": tmp_path / "blobs", "blob_cache_size": 1000, name: value}
    with pytest.raises(InvalidOption, match=f"^{name} must be"):
        client.open(f"embedded:{tmp_path / 'db'}", **options)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("address", "options", "message"),
    [
        ("embedded:db", {"token": "secret"}, "are for clusters"),
        ("NODE", {"exclusive": True}, "exclusive is for embedded databases"),
        ("NODE", {"other_site_tls": "tls"}, "without other_site"),
    ],
)
def test_an_option_that_cannot_apply_is_rejected(address, options, message, nobody, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ValueError, match=message):
        ClientStorage(address.replace("NODE", nobody), **options)
    assert not list(tmp_path.iterdir())


def test_uris_and_configuration_files_are_validated(tmp_path):
    with pytest.raises(ValueError, match="commit_timeout must be"):
        client.open(f"raftstorage+embedded://{tmp_path}?commit_timeout=0")
    with pytest.raises(ValueError, match="wait_timeout must be"):
        ZODB.config.storageFromString(
            f"%import raftstorage.client\n<raftstorage>\ndirectory {tmp_path}\nwait-timeout 0\n</raftstorage>"
        )


def test_an_unusual_value_works_and_gets_a_warning(tmp_path, caplog):
    def get_warnings():
        return [record.getMessage() for record in caplog.records if record.name == InvalidOption.__module__]

    with client.open(f"embedded:{tmp_path}", cache_size=1e6, wait_timeout=math.inf) as db:
        db.run(lambda connection: connection.root().update(key="value"))
        assert not get_warnings()
        for options in UNUSUAL:
            caplog.clear()
            with client.open(f"embedded:{tmp_path}", **options) as other, other.connect() as connection:
                assert connection.root["key"] == "value"
            (warning,) = get_warnings()
            assert warning.startswith(f"{next(iter(options))} must be")


def test_a_database_in_memory_warns_about_the_storage_options_that_it_ignores(caplog):
    client.open("memory:", commit_timeout=None).close()
    assert "commit_timeout must be" in caplog.text


def test_an_infinite_timeout_does_not_overflow(shared_cluster):
    storage = ClientStorage(shared_cluster.addresses, wait=False, wait_timeout=math.inf)
    assert storage.lastTransaction()
    storage.close()


@pytest.mark.parametrize(
    ("function", "table"), [(ClientStorage, STORAGE_OPTIONS), (client.open, DATABASE_OPTIONS)]
)
def test_the_signature_matches_the_table(function, table):
    parameters = inspect.signature(function).parameters.values()
    options = [each for each in parameters if each.kind is each.KEYWORD_ONLY]
    assert [each.name for each in options] == list(table)
    for each in options:
        assert table[each.name].is_valid(each.default), each.name
        assert each.annotation.startswith("bool") == (table[each.name].parse is parse_boolean), each.name
