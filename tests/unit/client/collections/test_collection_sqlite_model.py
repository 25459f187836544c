"""Model test: a collection and an SQLite table get the same changes and queries.

The changes include savepoints, concurrent writers and undo. The queries include loops, aggregates and pages.
"""
# ruff: noqa: S608 - the test builds its SQL from its own constants

import random
import sqlite3
from contextlib import ExitStack
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest
import transaction
from persistent import Persistent
from persistent.list import PersistentList
from raftstorage.client import open as open_database
from raftstorage.client.collections import (
    Collection,
    NotUnique,
    at_least,
    at_most,
    auto,
    below,
    between,
    each,
    nocase,
    not_,
    one_of,
    starts_with,
)
from raftstorage.client.collections.index_trees import Entries
from raftstorage.client.collections.query import composite, ordering

MEMBERS = 3 * Entries.max_leaf_size
#: Berlin repeats an hour on the second day.
START = datetime(2026, 10, 24, 22, tzinfo=UTC)
BERLIN = ZoneInfo("Europe/Berlin")
#: `stock` and `labels` have no index. `seat` and `shelf` occur only in composite indexes.
COLUMNS = (
    "number",
    "code",
    "seat",
    "price",
    "stock",
    "room",
    "minute",
    "tags",
    "labels",
    "name",
    "shelf",
    "cents",
    "owner",
)
LISTS = ("tags", "labels")
#: Names in dictionary order. The spellings in one string are equal.
NAMES = [
    "alpha ALPHA",
    "Ärzte äRZTE A\u0308rzte",
    "beta Beta",
    "eclair",
    "éclair Éclair",
    "Łódź",
    "Straße STRASSE",
    "zeta",
]
RANKS = {spelling: rank for rank, spellings in enumerate(NAMES) for spelling in spellings.split()}
#: The SQL for the attributes that are not columns.
EXPRESSIONS = {"amount": "cents", "keeper.name": "(SELECT name FROM keepers WHERE id = owner) COLLATE names"}
ORDERS = [
    (), ("price",), ("-price",), ("stock",), ("room", "-stock"), ("code",), ("name",), ("-name", "-price"),
    ("shelf",), ("-shelf", "-price"), ("shelf", "-price"), ("room", "shelf", "price"), ("-seat",),
    ("room", "seat"), ("-amount",), ("keeper.name", "-price"), ("room", "-keeper.name"),
]  # fmt: skip
#: Attributes to aggregate and to group by.
NUMBERS = ("price", "stock", "code", "seat", "shelf", "amount")
GROUPS = ("room", "stock", "name", "shelf", "seat", "keeper.name")


def column(name):
    return EXPRESSIONS.get(name, name)


def comparable(name, value):
    """Convert a value to the form in which both sides agree: cents for a Decimal, and a rank for a name."""
    if isinstance(value, Decimal):
        return value * 100
    return RANKS.get(value) if name.endswith("name") else value


class Keeper(Persistent):
    def __init__(self, name):
        self.name = name


class Item(Persistent):
    def __init__(self, keepers, **row):
        self.keepers = keepers
        for name, value in row.items():
            self.assign(name, value)

    def assign(self, name, value):
        """Set a column from its SQL value."""
        if name not in LISTS:
            setattr(self, name, value)
        elif hasattr(self, name):
            getattr(self, name)[:] = value
        else:
            setattr(self, name, PersistentList(value))
        if name == "cents":
            self.amount = None if value is None else Decimal(value).scaleb(-2)
        if name == "owner":
            self.keeper = None if value is None else self.keepers[value]
        if name in ("room", "minute") and hasattr(self, "room") and hasattr(self, "minute"):
            self.slot = (self.room, START + timedelta(minutes=self.minute))

    def row(self):
        return tuple("".join(getattr(self, name)) if name in LISTS else getattr(self, name) for name in COLUMNS)


class Model:
    def __init__(self, connection, rng):
        self.connection, self.rng = connection, rng
        self.sql = sqlite3.connect(":memory:", isolation_level=None)
        # `born` is the order of object ids, which breaks ties in every ordering.
        self.sql.create_collation("names", lambda left, right: RANKS[left] - RANKS[right])
        columns = ", ".join(COLUMNS).replace("name", "name COLLATE names")
        self.sql.execute(
            f"CREATE TABLE items ({columns}, born, UNIQUE (number), UNIQUE (code), UNIQUE (room, seat))"
        )
        self.sql.execute("CREATE TABLE keepers (id, name)")
        self.sql.executemany("INSERT INTO keepers VALUES (?, ?)", enumerate(reversed(RANKS)))
        keepers = connection.root["keepers"] = Collection(Keeper, indexes=[nocase("name")])
        self.keepers = connection.root["list"] = PersistentList(
            keepers.add(Keeper(name)) for name in reversed(RANKS)
        )
        self.sql.execute("BEGIN")
        self.savepoints = []
        self.items = connection.root["items"] = Collection(
            Item,
            key=auto("number"),
            unique=["code", ("room", "seat")],
            indexes=[
                "price",
                "room",
                "slot",
                each("tags"),
                nocase("name"),
                "amount",
                ("room", "shelf", "price"),
                (nocase("name"), "amount"),
                ("shelf", "minute"),
            ],
        )
        for _ in range(MEMBERS):
            self.add(code=None, **{} if rng.random() < 0.3 else {"seat": None})
        self.commit()

    def select(self, clause, parameters=()):
        return [number for (number,) in self.sql.execute(f"SELECT number FROM items {clause}", parameters)]

    def pick(self):
        return self.items[self.rng.choice(self.select("ORDER BY number"))]

    def value(self, name):
        rng = self.rng
        if name in LISTS:
            return "".join(rng.sample("abcde", rng.randrange(3)))
        if name == "name":
            return rng.choice([None, *RANKS])
        if limit := {"code": 40, "seat": 60, "shelf": 4, "cents": 10_000, "owner": len(RANKS)}.get(name):
            return rng.choice([None, rng.randrange(limit), rng.randrange(limit)])
        return rng.randrange({"price": 1000, "stock": 10, "room": 3, "minute": 360}[name])

    # Changes

    def add(self, **values):
        row = {"number": None, **{name: self.value(name) for name in COLUMNS[1:]}, **values}
        if self.select("WHERE code = :code OR room = :room AND seat = :seat", row):
            # The query indexes pending changes. Otherwise NotUnique could be deferred until the commit.
            assert self.items.find(code=row["code"]) | self.items.find(room=row["room"], seat=row["seat"])
            with pytest.raises(NotUnique):
                self.items.add(Item(self.keepers, **row))
            return
        self.insert(self.items.add(Item(self.keepers, **row)))

    def insert(self, item):
        self.sql.execute(f"INSERT INTO items VALUES ({'?, ' * len(COLUMNS)}?)", [*item.row(), item._p_oid])

    def assign(self, item, name, value):
        if name == "code" and self.select("WHERE code = ?", [value]):
            value = None
        if name == "seat" and self.select("WHERE room = ? AND seat = ?", [item.room, value]):
            value = None
        if name == "room" and self.select("WHERE room = ? AND seat = ?", [value, item.seat]):
            self.assign(item, "seat", None)
        item.assign(name, value)
        self.sql.execute(f"UPDATE items SET {name} = ? WHERE number = ?", [value, item.number])

    def update(self, item=None):
        name = self.rng.choice(COLUMNS[1:])
        self.assign(item or self.pick(), name, self.value(name))

    def remove(self):
        number = self.pick().number
        del self.items[number]
        self.sql.execute("DELETE FROM items WHERE number = ?", [number])

    def delete_matches(self):
        query, clause = self.condition()
        price = self.value("price")
        deleted = self.sql.execute(f"DELETE FROM items WHERE {clause} AND price BETWEEN {price} AND {price + 20}")
        assert query.find(price=between(price, price + 20)).delete() == deleted.rowcount

    def reuse_code(self):
        for number in self.select("WHERE code IS NOT NULL ORDER BY number LIMIT 1"):
            item = self.items[number]
            code = item.code
            self.assign(item, "code", None)
            self.add(code=code)

    def copy_attributes(self):
        source, target = self.pick(), self.pick()
        self.assign(target, "seat", None)
        kept = {name: getattr(target, name) for name in ("number", "code", "seat", *LISTS)}
        state = source.__getstate__() | kept
        if self.rng.random() < 0.5:
            target.__setstate__(state)
            target._p_changed = True
        else:
            for name, value in state.items():
                setattr(target, name, value)
        self.sql.execute(
            "UPDATE items SET (price, stock, room, minute, name, shelf, cents, owner) = "
            "(SELECT price, stock, room, minute, name, shelf, cents, owner FROM items WHERE number = ?) "
            "WHERE number = ?",
            [source.number, target.number],
        )

    # Transactions

    def savepoint(self):
        self.sql.execute(f"SAVEPOINT s{len(self.savepoints)}")
        self.savepoints.append(self.connection.savepoint())
        if self.rng.random() < 0.3:
            self.connection.cache.minimize()

    def rollback(self):
        if self.savepoints:
            depth = self.rng.randrange(len(self.savepoints))
            self.savepoints[depth].rollback()
            self.sql.execute(f"ROLLBACK TO s{depth}")
            del self.savepoints[depth + 1 :]

    def commit(self):
        self.connection.transaction_manager.commit()
        self.restart("COMMIT")

    def abort(self):
        self.connection.abort()
        self.restart("ROLLBACK")

    def write_concurrently(self):
        """Three writers change different members in one snapshot, and all claim the same seat."""
        self.commit()
        numbers = iter(self.rng.sample(self.select("ORDER BY number"), 12))
        room = self.value("room")
        seat = self.sql.execute("SELECT max(60, max(seat) + 1) FROM items").fetchone()[0]
        with ExitStack() as stack:
            writers = [stack.enter_context(self.other_connection()) for _ in range(3)]
            for writer in writers:
                items = writer.root["items"]
                for name in ("name", "cents", "shelf", "price"):
                    self.assign(items[next(numbers)], name, self.value(name))
                self.insert(
                    items.add(self.new_item(writer, room=room, seat=seat if writer is writers[0] else None))
                )
            loser = stack.enter_context(self.other_connection())
            loser.root["items"].add(self.new_item(loser, room=room, seat=seat))
            for writer in self.rng.sample(writers, len(writers)):
                writer.transaction_manager.commit()
            with pytest.raises(NotUnique):
                loser.transaction_manager.commit()
            loser.abort()
        self.commit()

    def undo(self):
        """Undo some changes after another writer has added a member."""
        self.commit()
        self.sql.execute("SAVEPOINT undone")
        self.add(code=None, seat=None)
        for change in self.rng.choices([self.add, self.update, self.remove, self.delete_matches], k=6):
            change()
        self.connection.transaction_manager.commit()
        self.sql.execute("ROLLBACK TO undone")
        db = self.connection.db()
        tid = db.undo_log()[0].tid
        with self.other_connection() as writer:
            self.insert(writer.root["items"].add(self.new_item(writer, seat=None)))
            writer.transaction_manager.commit()
        db.undo(tid)
        self.commit()

    def other_connection(self):
        return self.connection.db().connect(transaction.TransactionManager())

    def new_item(self, connection, **values):
        row = {name: self.value(name) for name in COLUMNS[2:]}
        return Item(connection.root["list"], number=None, code=None, **row | values)

    def restart(self, statement):
        self.sql.execute(statement)
        self.sql.execute("BEGIN")
        self.savepoints.clear()

    # Queries

    def condition(self, depth=2):
        """Return a query and its WHERE clause."""
        rng, find = self.rng, self.items.find
        if depth and rng.random() < 0.4:
            (left, left_sql), (right, right_sql) = self.condition(depth - 1), self.condition(depth - 1)
            return rng.choice(
                [
                    (left & right, f"({left_sql} AND {right_sql})"),
                    (left | right, f"({left_sql} OR {right_sql})"),
                    (~left, f"NOT {left_sql}"),
                ]
            )
        price, stock, room, minute = map(self.value, ("price", "stock", "room", "minute"))
        letter = rng.choice("abcde")
        local = (START + timedelta(minutes=minute)).astimezone(BERLIN)
        name, shelf, other = rng.choice(list(RANKS)), self.value("shelf"), rng.choice(list(RANKS))
        in_shelf = f"shelf IS {'NULL' if shelf is None else shelf}"
        query, clause = rng.choice(
            [
                (find(), "1"),
                (find(), "1"),
                (find(name=name), f"name IS '{name}'"),
                (find(name=between(name, other)), f"name NOTNULL AND name BETWEEN '{name}' AND '{other}'"),
                (find(name=starts_with("E")), "name NOTNULL AND name IN ('eclair', 'éclair')"),
                (find(name=name, amount=below(Decimal(50))), f"name IS '{name}' AND ifnull(cents < 5000, 0)"),
                (find(room=room), f"room = {room}"),
                (find(shelf=shelf), in_shelf),
                (find(shelf=shelf, room=room), f"{in_shelf} AND room = {room}"),
                (
                    find(shelf=shelf, room=room, price=below(price)),
                    f"{in_shelf} AND room = {room} AND price < {price}",
                ),
                (find(room=one_of(room, 1), shelf=at_least(1)), f"room IN ({room}, 1) AND ifnull(shelf >= 1, 0)"),
                (find(room=room, seat=at_most(30)), f"room = {room} AND ifnull(seat <= 30, 0)"),
                (find(room=room, seat=None), f"room = {room} AND seat IS NULL"),
                (find(price=at_least(price)), f"price >= {price}"),
                (find(price=below(price)), f"price < {price}"),
                (find(stock=at_most(stock)), f"stock <= {stock}"),
                (find(room=one_of((room, 2))), f"room IN ({room}, 2)"),
                (find(code=not_(None)), "code IS NOT NULL"),
                (find(tags=letter), f"instr(tags, '{letter}') > 0"),
                (find(labels=letter), f"instr(labels, '{letter}') > 0"),
                (find(slot=between((room, START), (room, local))), f"room = {room} AND minute <= {minute}"),
                (find(slot=one_of((room, date(2026, 10, 25)))), f"room = {room} AND minute >= 120"),
            ]
        )
        return query, f"({clause})"

    def query(self):
        """Return a query, the keys that SQLite finds for it, and whether their order is defined."""
        query, clause = self.condition()
        names = self.rng.choice([None, None, *ORDERS])
        if names is None:
            return query, self.select(f"WHERE {clause}"), False
        query, expected = query.order_by(*names), self.select_in_order(clause, names)
        if self.rng.random() < 0.3:
            page = slice(self.rng.randrange(20), self.rng.randrange(20, MEMBERS))
            query, expected = query[page], expected[page]
        return query, expected, True

    def select_in_order(self, clause, names):
        terms = [f"{column(name[1:])} DESC" if name.startswith("-") else column(name) for name in names]
        terms.append("born DESC" if names and names[0].startswith("-") else "born")
        return self.select(f"WHERE {clause} ORDER BY {', '.join(terms)}")

    def compare_aggregates(self):
        query, clause = self.condition(1)
        if self.rng.random() < 0.2:
            query = query.order_by("price")[5:90]
            clause = f"number IN (SELECT number FROM items WHERE {clause} ORDER BY price, born LIMIT 85 OFFSET 5)"
        name, by = self.rng.choice(NUMBERS), self.rng.sample(GROUPS, self.rng.choice([1, 1, 2]))
        groups = query.group_by(*by)
        for function, argument in [("sum", name), ("avg", name), ("min", name), ("max", name), ("min", "name")]:
            expression = f"{function}({column(argument)})"
            (expected,) = self.sql.execute(f"SELECT {expression} FROM items WHERE {clause}").fetchone()
            found = getattr(query, function)(argument)
            self.compare_value(argument, found, expected, query.explain(argument))
            self.compare_groups(by, clause, argument, getattr(groups, function)(argument), expression)
        self.compare_groups(by, clause, "", groups.count(), "count(*)")
        sizes = {label: len(set(values) - {None}) for label, values in groups.distinct(name).items()}
        self.compare_groups(by, clause, "", sizes, f"count(DISTINCT {column(name)})")

        rows = self.sql.execute(f"SELECT DISTINCT {column(by[0])} FROM items WHERE {clause} ORDER BY 1")
        assert [comparable(by[0], value) for value in query.distinct(by[0])] == [
            comparable(by[0], value) for (value,) in rows
        ]
        spellings = self.sql.execute(f"SELECT name, min(born) FROM items WHERE {clause} GROUP BY 1 ORDER BY 1")
        assert query.distinct("name") == [spelling for spelling, _ in spellings]
        counts = {None: len(self.select(f"WHERE {clause} AND tags = ''"))}
        counts |= {letter: len(self.select(f"WHERE {clause} AND instr(tags, '{letter}')")) for letter in "abcde"}
        assert query.group_by("tags").count() == {letter: count for letter, count in counts.items() if count}

    def compare_value(self, name, found, expected, explanation=""):
        found = comparable(name, found)
        if isinstance(expected, float):
            assert float(found) == pytest.approx(expected), explanation
        else:
            assert found == comparable(name, expected), explanation

    def compare_groups(self, by, clause, name, found, expression):
        terms = ", ".join(map(column, by))
        rows = self.sql.execute(
            f"SELECT {terms}, {expression} FROM items WHERE {clause} GROUP BY {terms} ORDER BY {terms}"
        )
        for (label, value), (*expected_label, expected) in zip(found.items(), rows, strict=True):
            assert list(map(comparable, by, label if len(by) > 1 else [label])) == list(
                map(comparable, by, expected_label)
            )
            self.compare_value(name, value, expected)

    def compare_pages(self):
        """Walk forward to the end and back again. Some pages lose their last member before the next is read."""
        (query, clause), names = self.condition(1), self.rng.choice(ORDERS)
        query, expected = query.order_by(*names), self.select_in_order(clause, names)
        size = max(3, len(expected) // 4)
        page, seen = query.page(size), []
        assert page.previous is None
        while page.next:
            seen += [item.number for item in page.items]
            if self.rng.random() < 0.3:
                self.sql.execute("DELETE FROM items WHERE number = ?", [seen[-1]])
                del self.items[seen[-1]]
            page = query.page(size, page.next)
        assert seen + [item.number for item in page.items] == expected, query.explain()
        seen = [item.number for item in page.items]
        while page.previous:
            page = query.page(size, page.previous)
            seen[:0] = [item.number for item in page.items]
        assert seen == self.select_in_order(clause, names), query.explain()

    def compare_query(self):
        query, expected, is_ordered = self.query()
        found = [item.number for item in query]
        assert found == expected if is_ordered else sorted(found) == sorted(expected), query.explain()
        assert query.count() == len(expected)
        rows = self.sql.execute(f"SELECT number, {column('keeper.name')} FROM items")
        keepers = {number: {"number": number, "keeper.name": name} for number, name in rows}
        assert query.values("number", "keeper.name") == [keepers[number] for number in found]

    def loop(self):
        """Iterate while making changes. SQLite's result from before the loop says which members are due."""
        query, expected, is_ordered = self.query()
        rng, visited, absent = self.rng, [], set()
        # Plain updates leave the cursor lazy, so some loops make only those at first.
        quiet_visits = rng.choice([0, 50, MEMBERS])
        for item in query:
            assert item.number not in visited, query.explain()
            assert (
                item.row()
                == self.sql.execute("SELECT * FROM items WHERE number = ?", [item.number]).fetchone()[:-1]
            )
            visited.append(item.number)
            if rng.random() < 0.3:
                self.assign(item, "price", item.price + 300)
            if len(visited) < quiet_visits:
                if rng.random() < 0.3:
                    self.update(self.connection.get(self.any_oid()))
            elif rng.random() < 0.1:
                self.step(in_loop=True)
                absent |= set(expected).difference(self.select(""))
        assert set(expected) - absent <= set(visited) <= set(expected), query.explain()
        if is_ordered:
            assert visited == [number for number in expected if number in visited], query.explain()

    def any_oid(self):
        """Choose a member without a lookup, which could update the indexes."""
        offset = self.rng.randrange(len(self.items))
        return self.sql.execute("SELECT born FROM items ORDER BY number LIMIT 1 OFFSET ?", [offset]).fetchone()[0]

    def step(self, *, in_loop=False):
        changes = [self.add, self.update, self.update, self.remove, self.reuse_code, self.copy_attributes]
        boundaries = [self.savepoint, self.savepoint, self.rollback, self.commit, self.abort]
        queries = [self.compare_query]
        if not in_loop:
            changes += [self.delete_matches]
            boundaries += [self.write_concurrently, self.undo]
            queries = [self.compare_query, self.loop, self.compare_aggregates, self.compare_pages] * 2
        self.rng.choice(changes * 2 + boundaries + queries)()

    def compare_all(self):
        self.commit()
        self.connection.cache.minimize()
        rows = self.sql.execute(f"SELECT {', '.join(COLUMNS)} FROM items ORDER BY born").fetchall()
        assert [item.row() for item in self.items] == rows
        assert self.items.check() == []


@pytest.mark.parametrize("run", [0, 1, *(pytest.param(run, marks=pytest.mark.thorough) for run in range(2, 100))])
def test_collection_matches_sqlite(run, seed, monkeypatch):
    if run % 2:  # In a collection this small, the planner otherwise rarely prefers loading members to an index.
        monkeypatch.setattr(composite, "OBJECT_LOAD_COST", 1)
        monkeypatch.setattr(ordering, "OBJECT_LOAD_COST", 1)
    with open_database("memory:") as db, db.connect(transaction.TransactionManager()) as connection:
        model = Model(connection, random.Random(f"{seed}/{run}"))
        for _ in range(120):
            model.step()
        model.compare_all()
