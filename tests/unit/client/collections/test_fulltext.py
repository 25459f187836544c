"""Full-text search and ranking."""

from __future__ import annotations

import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection, below, collection
from raftstorage.client.collections.index_trees import Words
from raftstorage.client.collections.query import fulltext
from raftstorage.client.collections.text.tokenizer import word_weights, words

from tests.unit.client.collections.library import Book

pytestmark = pytest.mark.integration

TEXTS = [
    ("Distributed objects", "How objects live on many machines"),
    ("Object databases", "The distributed kind, among others. Objects!"),
    ("A history of tea", "Nothing of computers"),
    ("Zwölf Bücher", "über Café und Tee; NAÏVE Leser"),
    ("Rock and roll", "to be or not to be"),
    ("数据库原理", "分布式对象"),
    ("हिन्दी किताब", ""),
    ("Łódź, Tromsø, Đà Nẵng, Diyarbak\u0131r", "Œuvre Ħamrun Straße İzmir Acme™ hy\u00adphen Hawai\u02bbi"),
    ("วันนี้อากาศดีมาก", "ຂ້ອຍຮັກເຈົ້າ ខ្ញុំស្រលាញ់អ្នក ข้าว"),
    ("バス かぎ мой", "Saint-Exupéry"),
    ("パス かき мои ёлка", "O'Connor ขาว"),
]


@pytest.fixture(scope="module")
def db(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    with open_database(f"embedded:{tmp_path_factory.mktemp('texts')}/db") as db:
        with db.transaction() as connection:
            books = connection.root["books"] = Collection(Book, key="isbn", text=["title", "blurb"])
            books.update(Book(number, title, blurb=blurb) for number, (title, blurb) in enumerate(TEXTS))
            chosen = random.Random(1)
            many = connection.root["many"] = Collection(Book, key="isbn", text=["blurb"])
            many.update(
                Book(number, blurb="the " + " ".join(chosen.choices("abcdef", k=chosen.randrange(9))))
                for number in range(500)
            )
        yield db


@pytest.fixture
def books(db: Any) -> Iterator[Any]:
    with db.transaction() as connection:
        yield connection.root["books"]


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("objects", [0, 1]),
        ("distributed OBJECTS", [0, 1]),
        ("distributed -databases", [0]),
        ("distributed not databases", [0]),
        ("tea or rock", [2, 4]),
        ("(tea or rock) and roll", [4]),
        ('"distributed objects"', [0]),
        ('"objects distributed"', []),
        ("object*", [0, 1]),
        ("zwolf", [3]),
        ("BÜCHER cafe naïve", [3]),
        ("数据库", [5]),
        ("据数", []),
        ("हिन्दी", [6]),
        ("lodz tromso da nang DIYARBAKIR", [7]),
        ("ŁÓDŹ oeuvre hamrun strasse izmir acme hyphen hawai'i", [7]),
        ("อากาศ ຮັກ ស្រលាញ់", [8]),
        ("ข้าว", [8]),
        ("ขาว", [10]),
        ("バス", [9]),
        ("ﾊﾞｽ", [9]),
        ("かき", [10]),
        ("かき\u3099", [9]),
        ("МОЙ", [9]),
        ("мои елка", [10]),
        ("saint-ex*", [9]),
        ("saint-ex", []),
        ("sain-exupery*", []),
        ("o\u2019con*", [10]),
        ("object-data*", [1]),
        ('"object data*"', [1]),
        ("\u201cdistributed objects\u201d", [0]),
        ("\u201edistributed objects\u201c", [0]),
        ('"distributed \u201cobjects\u201d"', [0]),
        ("objects -(tea or databases)", [0]),
        ("-(tea or databases) objects", [0]),
        ("objects -(tea or datab", [0, 1]),
        ("objects and -databases", [0]),
        ("objects and not (tea or databases)", [0]),
        ("(tea or rock) roll", [4]),
        ("roll (tea or rock)", [4]),
        ("(tea or rock) (roll or history) -computers", [4]),
        ("tea or !!!", [2]),
        ("(distributed data*", [1]),
        ("to be or not to be", [4]),  # invalid syntax is treated as plain words
        ("rock and", [4]),
        ("-tea", []),
        ("", []),
        ("!!! ... ((", []),
        ('"unfinished', []),
        ("(" * 100_000, []),
        ("tea " * 100_000, [2]),
        ("*", []),
        ("\0 \ud800 tea", [2]),
    ],
)
def test_words_are_found(books: Any, text: str, found: list[int]) -> None:
    assert sorted(book.isbn for book in books.search(text)) == found
    assert books.search(text).count() == len(found)


def test_an_enclosing_mark_is_not_part_of_a_word():
    assert words("step 1\ufe0f\u20e3") == ["step", "1"]


def test_results_are_ranked_by_relevance(books: Any) -> None:
    assert [book.isbn for book in books.search("distributed objects")] == [0, 1]
    assert books.search("of or computers or objects").first().isbn == 2  # two rare words
    assert (
        word_weights(["tea", "a long text about tea and more"])["tea"] > word_weights(["", "tea and more"])["tea"]
    )
    assert word_weights(["some words about tea"])["tea"] == word_weights(["many more words about tea"])["tea"]
    assert max(word_weights(["tea " * 1000]).values()) <= 255
    assert min(word_weights(["tea " + "more " * 1_000_000]).values()) >= 1


def test_no_query_raises_an_error(books):
    pieces = ["tea", "and", "or", "not", "(", ")", "-(", "-", '"', "*", "-tea", "\u0e49", "\u0345", "\U0003134a*"]
    chosen = random.Random(1)
    for _ in range(300):
        query = books.search(" ".join(chosen.choices(pieces, k=chosen.randrange(7))))
        assert query.count() == len(query.ids())


def test_searches_combine_with_conditions(books: Any) -> None:
    assert [book.isbn for book in books.find(isbn=below(1)).search("objects")] == [0]
    assert [book.isbn for book in books.search("objects").order_by("-isbn")] == [1, 0]
    assert {book.isbn for book in books.search("tea") | books.search("rock")} == {2, 4}
    assert 1 not in {book.isbn for book in ~books.search("objects")}
    first, second = books.search("objects")
    assert list(books.search("objects").after(first)) == [second]
    with pytest.raises(ValueError, match="not among the results"):
        list(books.search("objects").after(books[3]))


@pytest.mark.parametrize("limit", [10_000, 20])
def test_searches_find_what_a_loop_finds(db: Any, monkeypatch: pytest.MonkeyPatch, limit: int) -> None:
    monkeypatch.setattr(fulltext, "MAX_RANKED_MEMBERS", limit)
    with db.transaction() as connection:
        books = connection.root["many"]
        texts = {book.isbn: words(book.blurb) for book in books}
        for one, other in [("the", "a"), ("a", "b"), ("c", "the"), ("f", "f")]:
            for text, predicate in [
                (f"{one} {other}", lambda some: one in some and other in some),  # noqa: B023
                (f"{one} or {other}", lambda some: one in some or other in some),  # noqa: B023
                (f"{one} -{other}", lambda some: one in some and other not in some),  # noqa: B023
                (f'"{one} {other}"', lambda some: f" {one} {other} " in f" {' '.join(some)} "),  # noqa: B023
            ]:
                found = [book.isbn for book in books.search(text)]
                assert len(found) == len(set(found))
                assert set(found) == {number for number, some in texts.items() if predicate(some)}, text


def test_a_change_that_overlaps_a_tokenizer_conversion_is_indexed(monkeypatch):
    with open_database("memory:") as db:
        with monkeypatch.context() as patched, db.transaction() as connection:
            patched.setattr(collection, "CurrentWords", Words)
            books = connection.root["books"] = Collection(Book, key="isbn", text=["title"])
            books.update([Book(0, "Łódź"), Book(1, "Tea")])

        def convert():
            with db.connect() as other:
                other.root["books"].rebuild()

        def rename(connection):
            connection.root["books"][1].title = "Tromsø"
            with ThreadPoolExecutor(1) as pool:
                pool.submit(convert).result()

        assert not db.run(lambda connection: connection.root["books"].search("lodz").count())
        db.run(rename)
        with db.transaction() as connection:
            books = connection.root["books"]
            assert [books.search(text).count() for text in ("lodz", "tromso", "tea")] == [1, 1, 0]
            assert not books.check()
