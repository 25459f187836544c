"""Runs one cell of the table of write paths: a path that carries one change, and another transaction's change."""

from itertools import product

import raftstorage.client as rs
import transaction
from persistent import Persistent
from persistent.list import PersistentList
from raftstorage.client.collections import Collection, NotUnique, StillReferred, each, nocase


class Thing(Persistent):
    def __init__(self, n, author=None):
        self.n, self.u, self.s, self.text, self.extra, self.author = n, f"u{n}", n, f"w{n}", n, author
        self.tags, self.lines = PersistentList([f"t{n}"]), []


def declaration(*more):
    indexes = ["s", ("s", "n"), each("tags"), "author", *more]
    return {"key": "n", "unique": [nocase("u")], "indexes": indexes, "text": ["text"], "protects": ["author"]}


def set_up(root):
    root.authors, root.things = Collection(Thing), Collection(Thing, **declaration())
    root.ada, root.bob = root.authors.add(Thing(90)), root.authors.add(Thing(91))
    root.a, root.b, root.former = (root.things.add(Thing(n, root.ada if n == 1 else None)) for n in (1, 2, 3))
    root.things.remove(root.former)


def add_three(root):
    start = root.things.find().max("n") * 10
    for thing in [root.things.add(Thing(start + n)) for n in range(3)]:
        root.things.find(s=1).count()
        thing.lines.append("added")
    root.things._p_jar.cache.minimize()


#: The changes cover each kind of index.
CHANGES = {
    "key": lambda r: setattr(r.a, "n", 7),
    "unique": lambda r: setattr(r.a, "u", "U7"),
    "take unique": lambda r: setattr(r.b, "u", "u7" if r.a.u == "u1" else "u1"),
    "sorted and text": lambda r: (setattr(r.a, "s", 7), setattr(r.a, "text", "new words")),
    "unindexed": lambda r: setattr(r.a, "extra", 7),
    "append": lambda r: r.a.tags.append("x"),
    "share list": lambda r: setattr(r.b, "tags", r.a.tags),
    "former's list": lambda r: r.former.tags.append("x"),
    "refer": lambda r: r.bob in r.authors and setattr(r.a, "author", r.bob),
    "remove author": lambda r: r.authors.discard(r.bob if r.a.author is r.ada and r.a in r.things else r.ada),
    "remove": lambda r: r.things.discard(r.a),
    "add again": lambda r: r.things.add(r.former),
    "add and split": add_three,
    "new index": lambda r: r.things.declare(**declaration("extra")),  # rebuilt after its commit
}
#: The other transaction commits before the path starts, while it runs, or after it although it began earlier.
PATHS = [
    ("commit", "during"),
    *product(["undo", "redo"], ["before", "after"]),
    *product(["revert member", "revert collection", "revert authors"], ["before", "during", "after"]),
    ("import", "during"),
]
OUTCOMES = {rs.ConflictError: "C", rs.UndoError: "U", NotUnique: "N", StillReferred: "R"}


def change(connection, name):
    CHANGES[name](connection.root)
    connection.root.things.find(s=1).count()


def commit(connection, name=""):
    connection.root.authors._p_jar.add(Thing(0))  # the transaction is never empty
    connection.transaction_manager.commit()
    tid = connection.db().storage.lastTransaction()
    if name == "new index":
        connection.root.things.rebuild()
        connection.sync()
    return tid


def take_path(one, path, start, tid):
    root = one.root
    if path in ("undo", "redo"):
        one.db().undo(tid)
    elif path == "import":
        root.b.copy = one.copy(root.things)
    elif path != "commit":
        with one.db().at(start) as past:
            one.revert(past.root[{"member": "a", "collection": "things"}.get(path.split()[1], "authors")])


def run_cell(path, timing, first, second):
    """Return "." if everything was committed, a letter of OUTCOMES for a refusal, or else what is wrong."""
    with rs.open("memory:") as db:
        one, two = (db.connect(transaction.TransactionManager()) for _ in range(2))
        set_up(one.root)
        if path == "revert authors":  # to a time before bob was added
            one.root.authors.remove(one.root.bob)
        start, outcome = commit(one), "."
        if path == "revert authors":
            one.root.authors.add(one.root.bob)
            commit(one)
        try:
            change(one, first)
            tid = None if path == "commit" else commit(one, first)
            if path == "redo":
                db.undo(tid)
                tid = db.storage.lastTransaction()
            two.sync()
            change(two, second)
            if timing == "before":
                commit(two, second)
            if path != "commit":
                one.sync()
            take_path(one, path, start, tid)
            if timing == "during":
                commit(two, second)
            commit(one, first if path == "commit" else "")
            if timing == "after":
                commit(two, second)
        except tuple(OUTCOMES) as error:
            outcome = next(letter for cls, letter in OUTCOMES.items() if isinstance(error, cls))
        two.abort()
        one.sync()
        one.cache.minimize()
        problems = list(find_problems(one.root))
        one.abort()
        return f"wrong: {problems[0]}" if problems else outcome


def find_problems(root):
    collections = [root.things, *([root.b.copy] if hasattr(root.b, "copy") else [])]
    for thing in root.things:
        if thing.author and thing.author not in root.authors:
            yield f"the author of {thing.n} has been removed"
        if thing.n >= 10 and thing.lines != ["added"]:
            yield f"{thing.n} has lost its line"
    for collection in collections:
        yield from collection.check()
    for thing in (root.a, root.b, root.former, *collections[-1]):  # a lost backlink shows only at the next change
        thing.tags.append("later")
    for collection in collections:
        yield from collection.check()
