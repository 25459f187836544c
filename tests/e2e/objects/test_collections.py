"""Collections on three nodes: several processes change them while leaders are killed."""

from __future__ import annotations

import subprocess
import sys
from typing import TYPE_CHECKING

from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection, each

from tests.support.forks import ForkedPopen
from tests.unit.client.collections.library import Author, Book

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster

WRITER = """
import random, sys
from persistent.list import PersistentList
from raftstorage.client import open
from raftstorage.client.collections import NotUnique
from tests.unit.client.collections.library import Book

place, writer = sys.argv[1], int(sys.argv[2])
choose = random.Random(writer)
done = 0

def change(connection):
    books = connection.root["books"]
    number = choose.randrange(40)
    book = books.get(number)
    if book is None:
        books.add(Book(number, f"word{choose.randrange(9)}", tags=PersistentList(choose.choices("abc", k=2))))
    elif choose.random() < 0.2:
        books.remove(book)
    elif choose.random() < 0.5:
        book.tags.append(choose.choice("abcd"))
    else:
        book.title, book.slug = f"other word{choose.randrange(9)}", str(choose.randrange(20))

with open(place) as db:
    print("ready", flush=True)
    while done < 150:
        try:
            db.run(change, timeout=60)
        except NotUnique:  # of the slug
            pass
        done += 1
print(done)
"""


def test_indexes_are_consistent_after_failovers(cluster: LocalCluster) -> None:
    db_address = f"raftstorage://{cluster.addresses}"
    with open_database(db_address) as db:
        with db.transaction() as connection:
            connection.root["authors"] = Collection(Author, key="name")
            connection.root["books"] = Collection(
                Book, key="isbn", unique=["slug"], indexes=["title", each("tags")], text=["title"]
            )
        writers = [
            ForkedPopen([sys.executable, "-c", WRITER, db_address, str(number)], stdout=subprocess.PIPE, text=True)
            for number in range(3)
        ]
        for writer in writers:
            assert writer.stdout is not None
            assert writer.stdout.readline() == "ready\n"
        for _ in range(2):
            leader = cluster.leader(timeout=30)
            cluster.kill(leader)
            cluster.start(leader)
        assert [writer.communicate(timeout=250)[0].strip() for writer in writers] == ["150"] * 3
        with db.transaction() as connection:
            books = connection.root["books"]
            assert books.check() == []
            assert sorted(book.isbn for book in books) == [book.isbn for book in books.find().order_by("isbn")]
