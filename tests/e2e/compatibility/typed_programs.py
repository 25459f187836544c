"""Applications for a type checker, which `test_plain_install.py` runs on them."""

#: Uses our stubs of `persistent`, `BTrees` and `transaction`, and has five mistakes.
SHOP = """
from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypedDict

import transaction
from BTrees.IOBTree import IOBTree
from BTrees.Length import Length
from persistent import Persistent
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from raftstorage.client import open

@dataclass
class Car(Persistent):
    name: str
    trips: PersistentList[str] = field(default_factory=PersistentList)

class Garage(Persistent):
    def __init__(self) -> None:
        self.cars: PersistentList[Car] = PersistentList()
        self.numbers: IOBTree[Car] = IOBTree()
        self.owners: PersistentMapping[str, Car] = PersistentMapping()
        self.count = Length()

class Root(TypedDict):
    garage: Garage

def names(garage: Garage) -> list[str]:
    garage.count.change(1)
    return [car.name for car in (*garage.numbers.values(5, 10), *garage.cars, garage.owners["ada"])]

with open("embedded:./garage") as db, db.transaction() as connection:
    root: Root = connection.root()
    garage = root["garage"]
    garage.numbers[5].nmae
    garage.numbers["five"] = Car("Beetle")
    garage.cars.append("Beetle")
    garage.cars[0].trips.append(5)
    root["garages"]
transaction.savepoint().rollback()
"""

#: Reveals the types that a collection's queries return.
LIBRARY = """
from __future__ import annotations

from persistent import Persistent
from raftstorage.client import open, open_async
from raftstorage.client.collections import Collection, Query, auto, between, nocase

class Book(Persistent):
    title: str = ""

def titles(books: Collection[Book]) -> list[str]:
    latest: Query[Book] = books.find(published=between(1990, 1999)).order_by("title")[:20]
    reveal_type(latest.first())
    reveal_type(latest[5])
    reveal_type(books.search("objects").one())
    reveal_type(latest.page(20).items)
    reveal_type(latest.page(20).next)
    reveal_type(latest.group_by("title").count())
    reveal_type(latest.values("title"))
    reveal_type(latest.delete())
    reveal_type(Collection(Book, key=auto("id"), unique=[("a", nocase("b"))], indexes=[nocase("b"), "c"]).get(1))
    return [book.title for book in latest | ~books.find(title="")]

async def asynchronously(books: Collection[Book]) -> None:
    async with await open_async("embedded:./library") as db, db.transaction() as connection:
        reveal_type(await connection.load(books.find(title="")))
        reveal_type(await connection.load("books"))

with open("embedded:./library") as db, db.transaction() as connection:
    books: Collection[Book] = connection.root["books"]
    for book in books.find():
        book.tilte
"""
