"""Random programs that run on two connections, of `open()` or of `ZODB.DB`, and log every value and exception.

The programs avoid two faults of ZODB's savepoints: they never roll back past a write to a blob, and they use each
savepoint once.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from io import BytesIO

import pytest
import transaction
from BTrees.Length import Length
from BTrees.OOBTree import OOBTree
from persistent import Persistent
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from raftstorage.client import Blob, CannotBeStored, ConflictError, Database
from ZODB.POSException import ExportError

FOLDERS = 3
WEIGHTS = {
    "create": 12, "change": 20, "link": 4, "unlink": 2, "read": 6, "read_current": 1, "minimize": 3, "copy": 2,
    "savepoint": 4, "rollback": 3, "commit": 8, "abort": 1, "undo": 1,
    "fail_flush": 4, "fail_import": 1, "fail_savepoint": 1, "fail_update": 1,
}  # fmt: skip


@dataclass(eq=False)
class Car(Persistent):
    tags: PersistentList = field(default_factory=PersistentList)


def describe(obj, seen):
    """Return the contents of an object graph as plain values that show which objects are shared."""
    if not isinstance(obj, Persistent):
        return obj
    if id(obj) in seen:
        return "object", seen[id(obj)][0]
    seen[id(obj)] = len(seen), obj
    match obj:
        case Blob():
            with obj.open() as file:
                return file.read()
        case Length():
            return obj()
        case Car():
            return "car", list(obj.tags)
        case PersistentList():
            return list(obj)
    return type(obj).__name__, [(key, describe(obj[key], seen)) for key in sorted(obj)]


def run_program(db, seed, steps):
    """Return the log of a program. Both kinds of database must give the same log."""
    rng = random.Random(seed)
    with db.transaction() as connection:
        connection.root()["folders"] = PersistentMapping({key: PersistentMapping() for key in range(FOLDERS)})
    clients, log = [Client(db, rng), Client(db, rng)], []
    try:
        for name in rng.choices(list(WEIGHTS), list(WEIGHTS.values()), k=steps):
            if rng.random() < 0.1:
                clients.reverse()
            try:
                log.append((name, getattr(clients[0], name)()))
            except Exception as error:
                # If a commit has a read conflict and a write conflict, either may be reported.
                log.append((name, "ConflictError" if isinstance(error, ConflictError) else type(error).__name__))
                clients[0].abort()
    finally:
        for client in clients:
            client.abort()
            client.connection.close()
    return log


class Client:
    """One connection, with a method for each key of WEIGHTS."""

    def __init__(self, db, rng):
        self.db, self.rng = db, rng
        self.is_ours = isinstance(db, Database)
        self.manager = transaction.TransactionManager()
        self.connection = (db.connect if self.is_ours else db.open)(self.manager)
        self.savepoints = []

    def pick_folder(self):
        folder = self.connection.root()["folders"][self.rng.randrange(FOLDERS)]
        child = folder.get(self.rng.randrange(4))
        return child if isinstance(child, PersistentMapping) else folder

    def pick(self):
        folder = self.pick_folder()
        return folder[self.rng.choice(sorted(folder))] if folder else folder

    def attach(self, obj):
        self.pick_folder()[self.rng.randrange(4)] = obj
        return obj

    def make_car(self):
        """Return a car. For `open()`, it is loaded from a record that is older than its field."""
        car = Car()
        if self.is_ours:
            del car.tags
        self.connection.add(car)
        self.manager.savepoint()
        car._p_deactivate()
        return car

    def create(self):
        obj = self.rng.choice([PersistentMapping, PersistentList, OOBTree, Length, Blob, self.make_car])()
        if self.rng.random() < 0.2:
            self.connection.add(obj)
        self.attach(obj)

    def change(self):
        number = self.rng.randrange(100)
        match obj := self.pick():
            case Blob():
                self.savepoints.clear()
                with obj.open(self.rng.choice("aw")) as file:
                    file.write(b"%d" % number)
            case Length():
                obj.change(number)
            case Car():
                tags = obj.tags
                if number % 2:
                    self.minimize()
                tags.append(number)
            case PersistentList():
                obj.append(number)
            case OOBTree():
                for key in range(number, number + self.rng.choice([1, 40])):
                    if obj.pop(key, None) is None:
                        obj[key] = number

    def link(self):
        self.attach(self.pick())

    def unlink(self):
        self.pick_folder().pop(self.rng.randrange(4), None)

    def read(self):
        return describe(self.connection.root()["folders"], {})

    def read_current(self):
        folder = self.connection.root()["folders"][self.rng.randrange(FOLDERS)]
        folder._p_activate()
        self.connection.readCurrent(folder)
        self.savepoints.clear()  # ZODB forgets the check if it rolls back a change of the object

    def minimize(self):
        (self.connection.cache if self.is_ours else self.connection._cache).minimize()

    def copy(self):
        self.commit()  # ZODB does not export uncommitted changes
        obj, connection = self.pick(), self.connection
        if self.is_ours:
            return describe(self.attach(connection.copy(obj)), {})
        exported = connection.exportFile(obj._p_oid, BytesIO()).getvalue()
        return describe(self.attach(connection.importFile(BytesIO(exported))), {})

    def savepoint(self):
        self.savepoints.append(self.manager.savepoint())

    def rollback(self):
        if self.savepoints:
            del self.savepoints[self.rng.randrange(len(self.savepoints)) + 1 :]
            self.savepoints.pop().rollback()
        return self.read()

    def commit(self):
        """Commit, and return what another connection reads from the storage."""
        self.savepoints.clear()
        self.manager.commit()
        reader = Client(self.db, self.rng)
        try:
            reader.minimize()
            return reader.read()
        finally:
            reader.connection.close()

    def abort(self):
        self.savepoints.clear()
        self.manager.abort()

    def undo(self):
        self.commit()
        self.link()
        self.commit()
        if self.is_ours:
            self.db.undo(self.db.storage.lastTransaction())
        else:
            self.db.undo(self.db.undoLog(0, 1)[0]["id"], self.manager.get())
        return self.commit()

    # ---- operations that fail half-way. Where ZODB has no equivalent, they must have no effect -----------------

    def fail_flush(self):
        blob, late = Blob(), PersistentMapping()
        children = self.rng.sample([Length(1), Blob(b"closed"), blob, late, PersistentList([2])], 5)
        self.attach(PersistentMapping(enumerate(children)))
        self.savepoints.clear()
        operation = self.rng.choice(
            [lambda obj: self.connection.export(obj, BytesIO()), lambda obj: self.connection.copy(obj)]
        )
        late[0] = lambda: "cannot be pickled"
        with blob.open("w") as file:
            file.write(b"open")
            if self.is_ours:
                with pytest.raises((ValueError, CannotBeStored)):
                    operation(self.connection.root())
        late[0] = Length(3)
        return self.rng.choice([self.commit, self.savepoint])()

    def fail_import(self):
        fraction = self.rng.random()
        self.savepoint()
        if self.is_ours:
            file = BytesIO()
            self.connection.export(self.connection.root(), file)
            with pytest.raises(ExportError):
                self.connection.import_(BytesIO(file.getvalue()[: int(file.tell() * fraction)]))
        self.create()
        return self.commit()

    def fail_savepoint(self):
        with self.attach(Blob()).open("w"), pytest.raises(ValueError, match="open"):
            self.savepoint()
        return self.commit()

    def fail_update(self):
        with pytest.raises(TypeError):
            self.attach(OOBTree()).update([*((key, key) for key in range(50)), ("not comparable", 0)])
        return self.commit()
