"""CSV and JSON Lines files: round trips, files as people save them, and failed loads."""

from __future__ import annotations

import csv
import io
import math
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Literal
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st
from persistent import Persistent
from persistent.list import PersistentList
from raftstorage.client.collections import (
    Collection,
    InvalidFile,
    auto,
    dump_csv,
    dump_jsonl,
    load_csv,
    load_jsonl,
    nocase,
)
from raftstorage.client.collections.files.csv_rows import Header, split_rows
from raftstorage.client.collections.files.spreadsheet import escape, unescape

from tests.unit.client.collections.invoices import Customer, Invoice, Status, Thing

FORMATS = pytest.mark.parametrize(("dump", "load"), [(dump_csv, load_csv), (dump_jsonl, load_jsonl)])
DANGEROUS = [
    "=1+1",
    "+1",
    "-2+3",
    "@SUM(A1)",
    "\t=1",
    "\r=1",
    " =1",
    "\uff1d1",
    "007",
    "1e5",
    "1/2",
    "SEPT2",
    "TRUE",
    "WAHR",
    "1. Mai",
    "Monday, January 5, 2026",
    "2026-01-01T10:00",
    "¥500",
]


@dataclass
class Line:
    text: str
    amount: Decimal


@dataclass(eq=False)
class Everything(Persistent):
    id: int
    text: str = ""
    note: str | None = None
    exact: Decimal | None = None
    real: float | None = None
    flag: bool | None = None
    status: Status | None = None
    size: Literal["S", "M"] = "S"
    day: date | None = None
    moment: datetime | None = None
    clock: time | None = None
    duration: timedelta | None = None
    uuid: UUID | None = None
    data: bytes = b""
    pair: tuple[int, date] | None = None
    tags: PersistentList[str] = field(default_factory=PersistentList)
    counts: dict[int, set[str]] = field(default_factory=dict)
    lines: list[Line] = field(default_factory=list)
    customers: list[Customer] = field(default_factory=list)
    parent: Everything | None = field(default=None, repr=False)


@pytest.fixture
def customers(connection):
    found = connection.root["customers"] = Collection(Customer, key=nocase("email"))
    found.update([Customer("ada@example.org"), Customer("=bob")])
    return found


@pytest.fixture
def invoices(connection):
    found = connection.root["invoices"] = Collection(Invoice, key=auto("number"), indexes=["total"])
    return found


@FORMATS
def test_every_type_round_trips(connection, customers, tmp_path, dump, load):
    source, copy = connection.root["source"], connection.root["copy"] = [
        Collection(Everything, key="id") for _ in "ab"
    ]
    first = Everything(
        1, 'a,b;"c"\r\nd\u2028é', "", Decimal("1.234"), 1.234, False, Status.PAID, "M", date(33, 2, 1),
        datetime(2026, 1, 2, 3, 4, 5, 6, UTC), time(1, 2), -timedelta(1, 2, 30), UUID(int=1), b"\xfb\xff",
        (1, date(2026, 1, 2)), PersistentList(["=a"]), {1: {"x"}}, [Line("tea", Decimal("1.10"))], list(customers),
    )  # fmt: skip
    source.update([first, Everything(2, "x" * 200_000, exact=Decimal("-5.000"), real=-math.inf, flag=True)])
    source.update(
        Everything(number, text, text) for number, text in enumerate([*DANGEROUS, "'", "'=1", "'a", "a "], 3)
    )
    first.parent = source[2].parent = source[2]
    assert dump(source, tmp_path / "file") == len(source)
    assert load(copy, tmp_path / "file", references={"customers": customers, "parent": copy}) == len(source)
    assert list(map(repr, copy)) == list(map(repr, source))
    assert (copy[1].parent, copy[2].parent, copy[1].customers) == (copy[2], copy[2], list(customers))
    assert (type(copy[1].tags), copy.check()) == (PersistentList, [])


def test_text_stays_text_in_a_spreadsheet():
    output = io.StringIO()
    dump_csv([Thing(**{"=name": text, "number": Decimal(-1)}) for text in [*DANGEROUS, "plain 1"]], output)
    header, *rows, plain = csv.reader(io.StringIO(output.getvalue(), newline=""))
    assert (header, plain) == (["\ufeff'=name", "number"], ["plain 1", "-1"])
    assert rows == [[f"'{text}", "-1"] for text in DANGEROUS]
    dump_csv([Thing(text="=1")], binary := io.BytesIO(), escape_text=False)
    assert binary.getvalue() == b"text\r\n=1\r\n"


@given(st.text("'=+ \t1a.e"))
def test_escaping_is_reversible(text):
    assert unescape(escape(text)) == text


@given(st.lists(st.lists(st.text('a," \t\r\n^'), min_size=1), min_size=1), st.sampled_from(", \t^"))
def test_rows_are_split_as_the_csv_module_wrote_them(rows, delimiter):
    csv.writer(file := io.StringIO(newline=""), delimiter=delimiter).writerows(rows)
    assert list(split_rows(file.getvalue(), Header(0, 0, 0, delimiter), is_padded=False)) == list(enumerate(rows))


CLEAN = "number,issued,total,status,note\n1,2026-02-01,1234.50,paid,Müller\n2,2026-02-13,-7,open,\n"


@pytest.mark.parametrize(
    ("data", "options"),
    [
        (CLEAN.encode("utf-8-sig"), {}),
        (CLEAN.replace(",", "\t").encode("utf-16"), {}),
        (CLEAN.encode("utf-16-be"), {}),
        (CLEAN.encode("cp1252"), {"encoding": "cp1252"}),
        (CLEAN.replace("\n", "\r"), {}),
        (CLEAN.replace(",", " | "), {}),
        (CLEAN.replace("paid", ' "paid"\t').replace("Müller", '"Müller" ').replace("total", '"total" '), {}),
        (CLEAN.replace("number", '"Invoice\r\nnumber"'), {"columns": {"Invoice number": "number"}}),
        (CLEAN.replace(",", ";").replace("number;issued", '"num\nber";"is\nsued"'), {}),
        ('"Sorted by\nnumber,total\n"\n' + CLEAN, {}),
        ("sep=;\n" + CLEAN.replace(",", ";"), {}),
        ('Invoices, "2026\n\n' + CLEAN.replace("\n", ",\n,,,,,\n"), {}),
        (CLEAN.replace("number,issued", " NUMBER,Invoice date"), {"columns": {"invoice date": "issued"}}),
        (CLEAN.replace("\n", ",x\n"), {"columns": {"x": None}}),
        ("Number;Issued;Total;Status;Note\n1;01.02.2026;1.234,50;PAID;Müller\n2;13.2.2026;\u22127;Open;", {}),
        ('number,issued,total,status,note\n1,2/1/2026,"1,234.50",paid,Müller\n2.0,2/13/2026 0:00,(7),open,', {}),
        ("number;issued;total;status;note\n1;01/02/2026;1\u202f234,50;paid;Müller\n2;13/02/2026;7-;open;", {}),
        ("number;issued;total;status;note\n1;1-Feb-2026;1'234.50;paid;Müller\n2;Feb 13, 2026;-7;open;", {}),
        (CLEAN.replace("2026-02-", "26/02/"), {"date_format": "%y/%m/%d"}),
    ],
)
def test_files_as_people_save_them(invoices, data, options):
    load_csv(invoices, io.BytesIO(data if isinstance(data, bytes) else data.encode()), **options)
    assert [
        tuple(row.values()) for row in invoices.find().values("number", "issued", "total", "status", "note")
    ] == [
        (1, date(2026, 2, 1), Decimal("1234.50"), Status.PAID, "Müller"),
        (2, date(2026, 2, 13), -7, Status.OPEN, None),
    ]


@pytest.mark.parametrize(
    ("text", "options", "total"),
    [
        ("total\n1.234", {"decimal": "."}, "1.234"),
        ("total\n1.234", {"decimal": ","}, "1234"),
        ("total;note\n1.234;\n0,5;", {}, "1234"),
        ("total;number\n1,234;1.000.000", {"decimal": ","}, "1.234"),
        ('total\n"12,34,567.5"', {}, "1234567.5"),
    ],
)
def test_an_ambiguous_number_follows_the_option_or_the_other_values(invoices, text, options, total):
    load_csv(invoices, io.StringIO(text), **options)
    assert invoices.find().first().total == Decimal(total)


@pytest.mark.parametrize(
    ("load", "data", "message"),
    [
        (
            load_csv,
            b"total\n5\n1.234",
            r"row 3: cannot read total '1.234': it can mean 1.234 or 1234. Pass decimal",
        ),
        (load_csv, b"total;note\n1.5;\n1,5;", r"row 3: .*decimal separator is not '\.'"),
        (load_csv, b"issued\n01/02/2026", r'row 2: .*Pass date_format="%d/%m/%Y" or "%m/%d/%Y"'),
        (load_csv, b"issued\n13/01/2026\n01/13/2026", r"row 3: .*month must be in"),
        (load_csv, b"issued\n1.2.26", r"row 2: .*four-digit year"),
        (load_csv, b"issued\n2026-01-01 12:00", r"row 2: .*time of day"),
        (load_csv, b"issued\n2026-01-01 24:00", r"row 2: .*not a time"),
        (load_csv, b"number\n9.78E+12", r"row 2: .*digits may be lost"),
        (load_csv, b"number\n1.5", r"row 2: .*not an integer"),
        (load_csv, b"total\n" + b"9" * 5000, r"row 2: .*not a number"),
        (load_csv, b"note\nok\nM\xfcller", r'0xfc.*encoding="cp1252"'),
        (load_csv, b"PK\x03\x04", r"save the sheet as CSV"),
        (load_csv, b"1,2\n3,4", r"no header"),
        (load_csv, b"number,totl\n1,2", r"row 1: Invoice declares no attribute 'totl'.*\{'totl': 'total'\}"),
        (load_csv, b"note,Note\na,b", r"row 1: .*two columns for 'note'"),
        (load_csv, b"total,note\n1,a\n1,5,", r"row 3: it has 3 cells, but the header has 2"),
        (load_csv, b"total,note\n1,a\n1", r"row 3: it has 1 cell,"),
        (load_csv, b"total,\n1,a", r"row 2: column 2 has a value, but no heading"),
        (load_csv, b'note\n"a\nb"\n"c\nd', r"row 3: a quoted cell does not end"),
        (load_csv, b'note\n"a" b', r"row 2: a quoted cell does not end"),
        (load_csv, b'note,"total\na,1', r"row 1: a quoted cell does not end"),
        (load_csv, b"status\nopen\nlost", r"row 3: .*not one of 'open', 'paid'"),
        (load_csv, b"number,status\n7,", r"row 2: cannot read status: it is empty"),
        (load_csv, b"number\n7\n\n7", r"row 4: .*already has a member with number 7"),
        (load_csv, b"customer\nADA@example.org\neve", r"row 3: .*no member with the key 'eve'"),
        (load_jsonl, b'{"number": 7}\n{"number": 7', r"line 2: it is not valid JSON"),
        (load_jsonl, b'{"number": 7}\n\n[1]', r"line 3: it is not a JSON object"),
        (load_jsonl, b'{"note": 7}', r"line 1: cannot read note 7: it is not a string"),
        (load_jsonl, b'{"total": true}', r"line 1: .*not a number"),
        (load_jsonl, b'{"total": "1,234"}', r"line 1: .*cannot contain a comma"),
        (load_jsonl, b'{"note": "a", "note": "b"}', r"line 1: .*repeats a key"),
        (load_jsonl, b'{"note": ' + b"[" * 100_000, r"line 1: it is"),
        (load_jsonl, b'[\n{"number": 7}\n]', r"line 1: .*starts an array"),
        (load_jsonl, b'{"number": 1.5}', r"line 1: cannot read number '1.5': it is not an integer"),
        (load_jsonl, b'{"issued": "01/02/2026"}', r"line 1: .*come first. In JSON, write dates as YYYY-MM-DD$"),
        (load_jsonl, b'{"issued": "1.2.26"}', r"line 1: .*year. In JSON, write dates as YYYY-MM-DD$"),
    ],
    ids=lambda value: value[:30] if isinstance(value, bytes) else "",
)
def test_a_failed_load_names_the_row_and_changes_nothing(connection, customers, invoices, load, data, message):
    earlier = invoices.add(Invoice(total=Decimal(3)))
    with pytest.raises(InvalidFile, match=message):
        load(invoices, io.BytesIO(data), references={"customer": customers})
    connection.transaction_manager.commit()
    assert (list(invoices), invoices.find().sum("total"), invoices.check()) == ([earlier], 3, [])


def test_automatic_keys_leave_room_for_later_rows(invoices):
    rows = "".join(f"{number},\n" for number in range(100))
    assert load_csv(invoices, io.StringIO(f"number,note\n,first\n{rows}")) == 101
    assert invoices.find(note="first").one().number >= 100


class Account(Persistent):
    def __init__(self, name, password):
        self.name, self.password, self.logins = name, f"hash of {password}", 0


@FORMATS
def test_a_class_without_annotations_needs_types(connection, dump, load):
    accounts = connection.root["accounts"] = Collection(Account, key="name")
    original = Account("ada", "secret")
    dump([original], file := io.StringIO(newline=""))
    types: dict[str, Any] = {"name": str, "logins": int}
    with pytest.raises(InvalidFile, match="cannot load 'password': its type is unknown"):
        load(accounts, io.StringIO(file.getvalue()), types=types)
    load(accounts, io.StringIO(file.getvalue()), types=types | {"password": str})
    assert vars(accounts["ada"]) == vars(original)


@FORMATS
def test_references_by_composite_key(connection, dump, load):
    customers = connection.root["customers"] = Collection(Customer, key=("name", "email"))
    invoices = connection.root["invoices"] = Collection(Invoice)
    ada = customers.add(Customer("ada@example.org", "Ada"))
    dump([Invoice(customer=ada)], file := io.StringIO(newline=""), attributes=["customer"])
    with pytest.raises(InvalidFile, match="references="):
        load(invoices, io.StringIO(file.getvalue()))
    load(invoices, io.StringIO(file.getvalue()), references={"customer": customers})
    assert invoices.find().one().customer is ada


@FORMATS
def test_a_failed_dump_leaves_the_file_as_it_was(tmp_path, dump, load):
    (path := tmp_path / "file").write_text("earlier")
    with pytest.raises(TypeError, match=r"cannot write \.other of .*nor in a collection with a key"):
        dump([Thing(other=1), Thing(other=Thing())], path)
    assert path.read_text() == "earlier"


def test_text_with_another_delimiter_is_quoted():
    dump_csv([Thing(a="x;=1+1", b="x\t=1+1", c='"', d="x y")], output := io.StringIO(newline=""))
    assert output.getvalue().endswith('\r\n"x;=1+1","x\t=1+1","""",x y\r\n')
    with pytest.raises(ValueError, match="delimiter must be one character"):
        dump_csv([], output, delimiter="\\t")


class Rate(Enum):
    UNSET = ""
    REDUCED = Decimal("1.125")
    SPLIT = (1, "x")


@FORMATS
def test_enum_values_of_any_type_round_trip(connection, dump, load):
    things = connection.root["things"] = Collection(Thing)
    dump([Thing(id=1, rate=rate) for rate in [*Rate, None]], file := io.StringIO(newline=""))
    load(things, io.StringIO(file.getvalue()), types={"id": int, "rate": Rate | None})
    assert [thing.rate for thing in things] == [*Rate, None]


@pytest.mark.parametrize(
    ("options", "cells"),
    [
        ({}, "-01.234 2.345"),
        ({"delimiter": ";"}, "-01,234 2,345"),
        ({"delimiter": ";", "decimal": "."}, "-01.234 2.345"),
    ],
)
def test_numbers_are_written_as_the_spreadsheet_reads_them(invoices, options, cells):
    totals = [Decimal("-1.234"), Decimal("2.345")]
    dump_csv([Thing(total=total) for total in totals], file := io.StringIO(newline=""), **options)
    assert file.getvalue().replace('"', "").split()[1:] == cells.split()
    load_csv(invoices, io.StringIO(file.getvalue()))
    assert repr([invoice.total for invoice in invoices]) == repr(totals)


def test_the_result_of_values_can_be_written(customers, invoices):
    invoices.add(Invoice(7, customers["ada@example.org"]))
    dump_jsonl(invoices.find().values("number", "customer.email"), file := io.StringIO())
    assert file.getvalue() == '{"number": 7, "customer.email": "ada@example.org"}\n'
    with pytest.raises(TypeError, match="cannot write 7 as a row"):
        dump_csv(invoices.find().distinct("number"), file)


@pytest.mark.parametrize("attributes", [["note"], ["number", "note"]])
@pytest.mark.parametrize(
    "note", ["note", "fix total, status, issued", "x\nnumber,total,note\n5,6,7", "a;total;status"]
)
def test_a_value_is_not_mistaken_for_the_header(invoices, attributes, note):
    dump_csv([Invoice(1, note="a"), Invoice(2, note=note)], file := io.StringIO(newline=""), attributes=attributes)
    load_csv(invoices, io.StringIO(file.getvalue()))
    assert [invoice.note for invoice in invoices] == ["a", note]


def test_the_suggested_date_format_also_reads_a_time(connection):
    things = connection.root["things"] = Collection(Thing)
    text, types = "at\n01/02/2026 1:30 PM", {"at": datetime}
    with pytest.raises(InvalidFile, match='date_format="%d/%m/%Y"'):
        load_csv(things, io.StringIO(text), types=types)
    load_csv(things, io.StringIO(text), types=types, date_format="%d/%m/%Y")
    assert things.find().one().at == datetime(2026, 2, 1, 13, 30)


@pytest.mark.parametrize(
    ("opened", "written"),
    [("UTF8", "utf-8-sig"), ("utf-8-sig", "utf-8-sig"), ("utf-16", "utf-16"), ("cp1252", "cp1252")],
)
def test_an_open_text_file_gets_at_most_one_byte_order_mark(tmp_path, opened, written):
    with (tmp_path / "file").open("w", encoding=opened, newline="") as file:
        dump_csv([Thing(name="Zoé")], file)
    assert (tmp_path / "file").read_bytes() == "name\r\nZoé\r\n".encode(written)


@pytest.mark.parametrize("attributes", [["email"], ["email", "name"]], ids=str)
def test_concatenated_dumps_load_without_their_headers(connection, attributes):
    file = io.BytesIO()
    for email in "ab":
        dump_csv([Customer(email)], file, attributes=attributes)
    loaded = connection.root["loaded"] = Collection(Customer, key="email")
    load_csv(loaded, io.BytesIO(file.getvalue()))
    assert loaded.find().distinct("email") == ["a", "b"]


def test_a_text_file_that_was_opened_with_the_wrong_encoding_is_invalid(invoices):
    with pytest.raises(InvalidFile, match=r"opened in text mode with the wrong encoding .* byte 0xfc"):
        load_csv(invoices, io.TextIOWrapper(io.BytesIO(b"note\nM\xfcller"), encoding="utf-8"))


def test_headings_without_letters_match_only_exactly(invoices):
    with pytest.raises(InvalidFile, match="declares no attribute '%'"):
        load_csv(invoices, io.StringIO("%,note\n19,a"), columns={"#": "number"})
    load_csv(invoices, io.StringIO(",#,note\n0,7,a"), columns={"": None, "#": "number"})
    assert invoices.find().values("number", "note") == [{"number": 7, "note": "a"}]


@pytest.mark.parametrize("dump", [dump_csv, dump_jsonl])
def test_a_new_dump_is_private(tmp_path, dump):
    dump([{"card": "secret"}], tmp_path / "dump")
    assert not (tmp_path / "dump").stat().st_mode & 0o007
