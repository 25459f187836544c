"""Collections in asyncio transactions."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from raftstorage.client import AsyncDatabase, NotLoaded, open_async
from raftstorage.client.collections import Collection, above

from tests.unit.client.collections.library import Author, Book

pytestmark = pytest.mark.integration


def test_queries_run_in_the_transactions_thread(tmp_path: Any) -> None:
    def fill(connection: Any) -> None:
        ada = Author("Ada")
        books = connection.root["books"] = Collection(Book, key="isbn", indexes=["title", "author"])
        books.update(Book(number, f"Title {number}", ada) for number in range(300))

    async def main() -> None:
        async with await open_async(f"embedded:{tmp_path}/db", strict=True) as db:
            await db.call(fill)
            await _run_queries(db)

    async def _run_queries(db: AsyncDatabase) -> None:
        async with db.transaction() as connection:
            (books,) = await connection.load("books")
            with pytest.raises(NotLoaded):
                list(books.find(title="Title 7"))
            found = await connection.load(books.find(isbn=above(100)).order_by("title")[:3])
            assert [book.title for book in found] == ["Title 101", "Title 102", "Title 103"]
            (author, *_) = await connection.load(books.find(isbn=above(100))[:3], "author")
            assert author.name == "Ada"
            assert await connection.call(lambda each: each.root["books"].find(author=author).count()) == 300
        titles = [book.title for book in await db.call(lambda each: each.root["books"].find(title="Title 7"))]  # type: ignore[attr-defined]
        assert titles == ["Title 7"]

    asyncio.run(main())
