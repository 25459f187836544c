"""The JSON of each kind of value in docs/guide/sql.md, against Python's own unpickler.

Python 3.11 installs the oldest allowed release of the codec, and later Pythons install the newest.
"""

from __future__ import annotations

import io
import json
import math
import pickle
import sqlite3
from base64 import b64encode
from collections import OrderedDict
from contextlib import closing
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from typing import NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
import ZODB
from BTrees.OOBTree import OOBTree, OOTreeSet
from persistent.mapping import PersistentMapping
from persistent.wref import WeakRef
from raftstorage.ops.mirror.decoder import Decoder

pytz = pytest.importorskip("pytz")
tz = pytest.importorskip("dateutil.tz")

pytestmark = pytest.mark.integration

CLASS = b"\x80\x03cshop\nItem\nq\x00."
TEXTS = ["", "title", "Zürich \U0001f600", 'a"\\b\n', "nul\0", '{"@ref":{"@b":"AAAAAAAAAAI="}}', "U\x03abc"]
ZONES = [
    None, UTC, timezone(timedelta(minutes=-210)), timezone(timedelta(hours=2), "CEST"),
    timezone(timedelta(seconds=3723), "odd"), timezone(timedelta(hours=23), "far"),
    timezone(timedelta(seconds=3723)), timezone(timedelta(seconds=-30)), timezone(timedelta(hours=-23)),
    pytz.utc, pytz.FixedOffset(-90), pytz.timezone("Etc/GMT+5"), pytz.timezone("Europe/Berlin"),
    pytz.timezone("America/Denver"), ZoneInfo("Europe/Berlin"), ZoneInfo("Australia/Lord_Howe"),
    tz.tzutc(), tz.tzoffset("IST", 19800), tz.gettz("Europe/Berlin"),
]  # fmt: skip
#: Summer, winter, and the hours that Berlin skips and repeats.
TIMES = [(2027, 7, 1, 10), (1999, 1, 5, 23, 59, 59, 250), (2027, 3, 28, 2, 30), (2027, 10, 31, 2, 30)]


class Reference(NamedTuple):
    """A mock of a persistent object, with the persistent id that ZODB would give it."""

    persistent_id: object


class Plain:
    pass


class UnknownZone(tzinfo):
    pass


class Pickler(pickle._Pickler):
    def persistent_id(self, value):
        return value.persistent_id if isinstance(value, Reference) else None


class ConvertingPickler(Pickler):
    """A mock of zodbupdate on Python 2, which keeps the old opcodes of ASCII strings."""

    dispatch = dict(Pickler.dispatch)

    def save_text(self, text):
        if not text.isascii() or "\0" in text:
            return self.save_str(text)
        self.write(pickle.SHORT_BINSTRING + bytes([len(text)]) + text.encode())
        return self.memoize(text)

    dispatch[str] = save_text


class Unpickler(pickle.Unpickler):
    def persistent_load(self, persistent_id):
        return Reference(persistent_id)


def write_record(value, pickler=Pickler):
    file = io.BytesIO()
    pickler(file, 3).dump({"value": value})
    return CLASS + file.getvalue()


def generate_time(rng):
    local, zone = datetime(*rng.choice(TIMES)), rng.choice(ZONES)
    return zone.localize(local) if hasattr(zone, "localize") else local.replace(tzinfo=zone)


def generate_reference(rng):
    oid = rng.randrange(1 << rng.choice([7, 40])).to_bytes(8)
    return Reference(rng.choice([oid, (oid, PersistentMapping), (oid, ("gone", "Page"))]))


def generate_key(rng):
    return rng.choice([*TEXTS, None, True, -7, 2**63 - 1, -(2**63) - 1, 10**30, b"", rng.randbytes(8), (1, "a")])


def generate_value(rng, depth, earlier):
    def generate_items():
        return [generate_value(rng, depth - 1, earlier) for _ in range(rng.randrange(4))]

    def generate_object():
        instance = Plain()
        vars(instance).update(zip("abc", generate_items(), strict=False))
        return instance

    leaves = [
        lambda: generate_key(rng),
        lambda: generate_time(rng),
        lambda: generate_reference(rng),
        lambda: rng.choice(
            [0.1, 1e300, -2.0, math.nan, math.inf, Decimal("1.50"), UUID(int=rng.getrandbits(128))]
        ),
        lambda: rng.choice([date(2027, 1, 2), time(3, 4, 5), timedelta(-1, 2, 3)]),
        lambda: rng.choice([set, frozenset])(generate_key(rng) for _ in range(rng.randrange(3))),
        lambda: rng.choice(earlier or [None]),  # the pickle refers to its memo
    ]
    containers = [
        generate_items,
        generate_object,
        lambda: tuple(generate_items()),
        lambda: {rng.choice(TEXTS[:4]): each for each in generate_items()},
        lambda: {generate_key(rng): each for each in generate_items()},
        lambda: OrderedDict(enumerate(generate_items())),
    ]
    earlier.append(rng.choice(containers if rng.random() < depth / 3 else leaves)())
    return earlier[-1]


def describe_reduction(cls, **more):
    return {"@reduce": {"callable": {"@cls": [cls.__module__, cls.__name__]}, "args": {"@t": []}, **more}}


def describe(value):
    """Return the form that the page shows. A time is described by its moment."""
    match value:
        case Reference(bytes(oid)):
            return {"@ref": oid.hex()}
        case Reference((oid, cls)):
            return {"@ref": [oid.hex(), ".".join(cls if type(cls) is tuple else (cls.__module__, cls.__name__))]}
        case str() if "\0" in value:
            return {"@ns": b64encode(value.encode()).decode()}
        case int() if not -(2**63) <= value < 2**63:
            return {"@bi": str(value)}
        case float() if not math.isfinite(value):
            return None
        case None | str() | int() | float():
            return value
        case bytes():
            return {"@b": b64encode(value).decode()}
        case datetime():
            return {"@dt": describe_moment(value)}
        case date() | time() | Decimal() | UUID():
            return {{date: "@date", time: "@time", Decimal: "@dec", UUID: "@uuid"}[type(value)]: str(value)}
        case timedelta():
            return {"@td": [value.days, value.seconds, value.microseconds]}
        case list():
            return [describe(each) for each in value]
        case tuple():
            return {"@t": describe(list(value))}
        case set() | frozenset():
            return {"@set" if type(value) is set else "@fset": sorted(describe(list(value)), key=repr)}
        case OrderedDict():
            items = describe([list(each) for each in value.items()])
            return describe_reduction(OrderedDict, **{"items": items} if items else {})
        case dict() if all(type(key) is str for key in value):
            return {describe_key(key): describe(each) for key, each in value.items()}
        case dict():
            return {"@d": describe([list(each) for each in value.items()])}
        case Plain() if vars(value):
            return {"@cls": [__name__, "Plain"], "@s": describe(vars(value))}
    return describe_reduction(Plain)


def describe_key(key):
    return f"@ns:{b64encode(key.encode()).decode()}" if "\0" in key else key


def describe_moment(value):
    return (value.astimezone(UTC) if value.tzinfo else value).isoformat()


def normalize(value):
    """Drop the optional keys, and the order of sets. SQLite must read each time as Python does."""
    for key in ("@tz", "newobj"):
        value.pop(key, None)
    for key in value.keys() & {"@set", "@fset"}:
        value[key].sort(key=repr)
    if "@dt" in value:
        moment = datetime.fromisoformat(value["@dt"])
        with closing(sqlite3.connect(":memory:")) as database:
            (in_sql,) = database.execute("SELECT datetime(?)", [value["@dt"]]).fetchone()
        value["@dt"] = describe_moment(moment)
        assert in_sql == value["@dt"][:19].replace("T", " ")
    return value


@pytest.fixture(scope="module")
def decode():
    with closing(Decoder()) as decoder:
        yield lambda *records: list(decoder.decode(records))


@pytest.mark.parametrize("pickler", [Pickler, ConvertingPickler])
@pytest.mark.parametrize("count", [600, pytest.param(20_000, marks=pytest.mark.thorough)])
def test_each_value_has_its_form(decode, rng, pickler, count):
    records = [write_record(generate_value(rng, 3, []), pickler) for _ in range(count)]
    for record, content in zip(records, decode(*records), strict=True):
        expected = describe(Unpickler(io.BytesIO(record.removeprefix(CLASS))).load())
        assert content.error is None
        assert json.loads(content.state, object_hook=normalize) == expected


@pytest.mark.parametrize("size", [0, 4, 85, 255, 256, 70_000])
@pytest.mark.parametrize("count", [0, 300])
def test_a_string_of_python_2_is_found_among_bytes(decode, rng, count, size):
    digests = [rng.randbytes(32) for _ in range(count)]
    text = "U" * size  # the opcode of a short string, and its length if that is 85
    header = (
        pickle.SHORT_BINSTRING + bytes([size]) if size < 256 else pickle.BINSTRING + size.to_bytes(4, "little")
    )
    record = write_record([*digests, "mark"]).replace(b"X\4\0\0\0mark", header + text.encode())
    (content,) = decode(record)
    assert json.loads(content.state)["value"] == [*describe(digests), text]


def test_a_record_of_python_2_has_text_and_references(decode):
    """An unconverted record has strings for its class, its oids and its times, too."""
    tree = b"(U\x0eBTrees.OOBTreeU\x08OOBuckettN\x86."
    items = b"U\x03ref(U\x08\0\0\0\0\0\0\0\x41(U\x01mU\x01CttQU\x03setc__builtin__\nset\n]U\x01aa\x85R"
    items += b"U\x04timecdatetime\ndatetime\nU\n\x07\xeb\x07\x01\n\0\0\0\0\0\x85R"
    (content,) = decode(tree + b"(" + items + b"t\x85.")
    assert (content.error, dict(json.loads(content.state)["@kv"])) == (
        None,
        {
            "ref": {"@ref": ["0000000000000041", "m.C"]},
            "set": {"@set": ["a"]},
            "time": {"@dt": "2027-07-01T10:00:00"},
        },
    )


@pytest.mark.parametrize("zone", [*ZONES[1:], timezone(timedelta(microseconds=5)), ZoneInfo("Etc/GMT-3")], ids=str)
def test_a_time_of_day_has_its_offset_or_an_error(decode, zone):
    value = time(3, 4, 5, tzinfo=zone)
    (content,) = decode(write_record(value))
    found = time.fromisoformat(json.loads(content.state)["value"]["@time"])
    assert (found.tzinfo is None) == (value.utcoffset() is None) == (content.error is not None)
    first, second = (
        datetime.combine(NOON, each, None) - (each.utcoffset() or timedelta()) for each in (found, value)
    )
    assert first.time() == second.time()


def test_an_odd_offset_changes_no_other_value(decode):
    others = [UTC, NOON.replace(tzinfo=UTC), "cdatetime\ntimezone\n", '"@cls":["datetime","TIMEZONE"]']
    odd = NOON.replace(tzinfo=timezone(timedelta(seconds=1)))
    alone, beside = (json.loads(each.state) for each in decode(write_record(others), write_record([*others, odd])))
    assert beside["value"] == [*alone["value"], {"@dt": "2027-01-01T11:59:59+00:00"}]


NOON = datetime(2027, 1, 1, 12)


@pytest.mark.parametrize(
    ("record", "expected", "reason"),
    [
        (CLASS + b"\x80\x03}U\x05valueU\x02\xc3\xbcs.", {"@b": "w7w="}, "Python 2"),
        (write_record(NOON.replace(tzinfo=UnknownZone())), {"@dt": None, "@local": NOON.isoformat()}, "offset"),
        (
            write_record(NOON.replace(tzinfo=ZoneInfo("Europe/Berlin"))).replace(b"Berlin", b"Berlix"),
            {"@dt": None, "@local": NOON.isoformat()},
            "offset",
        ),
        (write_record([[] for _ in range(100_000)]), None, "100000"),
    ],
    ids=["encoded string", "own zone", "missing zone", "too many values"],
)
def test_the_row_says_what_is_missing(decode, record, expected, reason):
    (content,) = decode(record)
    found = content.state and json.loads(content.state)["value"]
    assert (found and {key: each for key, each in found.items() if key != "@tz"}) == expected
    assert reason in content.error


@pytest.mark.parametrize(
    "value", [{"@dt": "noon", "@tz": 1}, {"@dt": 1, "@tz": {}}, {"@ref": {"@b": "?"}}, {"@reduce": 1}]
)
def test_a_dict_with_the_keys_of_a_form_stays(decode, value):
    (content,) = decode(write_record(value))
    assert (json.loads(content.state)["value"], content.error) == (value, None)


def test_a_value_inside_itself_is_empty(decode):
    items, mapping, instance = [], {}, Plain()
    items.append(items)
    mapping["self"] = mapping
    instance.self = instance
    (content,) = decode(write_record([items, mapping, instance]))
    inner = {"@cls": [__name__, "Plain"], "@s": {"self": describe_reduction(Plain)}}
    assert json.loads(content.state, object_hook=normalize)["value"] == [[[]], {"self": {}}, inner]


def test_the_containers_of_zodb_have_all_items(decode):
    def read_state(oid):
        (content,) = decode(db.storage.load(oid)[0])
        return json.loads(content.state)

    def list_items(oid, key):
        state = read_state(oid)
        children = [bytes.fromhex(each["@ref"][0]) for each in state.get("@children", [])[::2]]
        return state.get(key) or [item for child in children for item in list_items(child, key)]

    with closing(ZODB.DB(None)) as db:
        for size in (3, 200):
            with db.transaction() as connection:
                tree, keys = OOBTree({number: -number for number in range(size)}), OOTreeSet(range(size))
                connection.root()["mapping"] = mapping = PersistentMapping(
                    tree=tree, keys=keys, weak=WeakRef(tree)
                )
            assert list_items(tree._p_oid, "@kv") == [[number, -number] for number in range(size)]
            assert list_items(keys._p_oid, "@ks") == list(range(size))
            assert read_state(mapping._p_oid)["data"]["weak"]["@ref"][0] == "w"
