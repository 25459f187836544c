"""What loading a file stores in new and existing members, and what a dump takes from their classes."""

import io
from dataclasses import dataclass, field
from decimal import Decimal

import pytest
from BTrees.OOBTree import OOBTree, OOTreeSet
from persistent import Persistent
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from raftstorage.client.collections import (
    Collection,
    InvalidFile,
    auto,
    dump_csv,
    dump_jsonl,
    each,
    load_csv,
    load_jsonl,
    nocase,
)

from tests.unit.client.collections.invoices import Customer, Invoice

SHARED = PersistentList()


class Task(Persistent):
    log: list[str]
    hours: dict[str, int]
    seen: set[int]

    def __init__(self, name: str, tags: list[str], needs: "list[Task]", notes: dict[str, list[str]]):
        self.name, self.tags, self.needs = name, PersistentList(sorted(tags)), PersistentList(iter(needs))
        self.notes = PersistentMapping({key: PersistentList(sorted(value)) for key, value in notes.items()})
        self.log, self.hours, self.seen = SHARED, OOBTree(), OOTreeSet()


TASKS = """\
{"name": "a", "tags": ["y", "x"], "needs": ["b"], "notes": {"x": ["2", "1"]}, "log": ["x"], "hours": {"x": 1}}
{"name": "b", "tags": [], "needs": [], "notes": {}, "log": ["y"], "seen": [1]}
"""


def test_containers_keep_the_types_that_the_constructor_gave_them(connection):
    tasks = connection.root["tasks"] = Collection(Task, key="name", indexes=[each("tags")])
    for word in "xz":
        load_jsonl(tasks, io.StringIO(TASKS.replace("x", word)), references={"needs": tasks}, update=word == "z")
        connection.transaction_manager.commit()
        a, b = tasks
        lists = [a.tags, a.needs, a.notes[word], a.log, b.log, SHARED]
        assert lists == [["y", word], [b], ["2", "1"], [word], ["y"], []]
        assert set(map(type, lists)) == {PersistentList}
        assert list(map(type, [a.notes, a.hours, b.seen])) == [PersistentMapping, OOBTree, OOTreeSet]
        assert (dict(a.hours), list(b.seen), tasks.check()) == ({word: 1}, [1], [])
    before = connection.db().storage.lastTransaction()
    load_jsonl(tasks, io.StringIO(TASKS.replace("x", "z")), references={"needs": tasks}, update=True)
    connection.transaction_manager.commit()
    later = [each for each in connection.db().storage.iterator(before) if each.tid > before]
    assert [record for each in later for record in each] == []


class User(Persistent):
    def __init__(self, login: str, password: str, age: int = 0, boss: "User | None" = None):
        self.login, self.digest, self.age, self._boss = login, len(password), age, boss

    age = years = property(lambda self: self._age, lambda self, value: setattr(self, "_age", value))
    initial = property(lambda self: self.login[0])


@pytest.fixture
def users(connection):
    found = connection.root["users"] = Collection(User, key="login")
    load_csv(found, io.StringIO("login,password,age\nada,secret,36"))
    return found


def test_arguments_and_properties_are_not_stored(users):
    assert vars(users["ada"]) == {"login": "ada", "digest": 6, "_age": 36, "_boss": None}
    load_csv(users, io.StringIO("login,age\nada,37"), update=True)
    load_csv(users, io.StringIO("login,password,years\nbob,secret,37"), types={"years": int})
    for user in users:
        assert vars(user) == {"login": user.login, "digest": 6, "_age": 37, "_boss": None}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("login,age,password\nada,1,other", "row 2: cannot set 'password' on an existing User"),
        ("login,password,boss\nbob,x,eve\neve,x,", "row 2: cannot set 'boss' .* put that row first"),
        ("login,password,initial\nbob,x,y", "row 2: .*read-only"),
        ("login,initial\nada,y", "row 2: .*read-only"),
        ("login,age\nada,1\nada,2", "row 3: it has the same key as row 2"),
        ("login,age\nada,1\nbob,2", "row 3: User requires 'password'"),
        ("age\n1", "row 2: it does not have the key 'login'"),
    ],
)
def test_a_failed_update_changes_nothing(connection, users, text, message):
    with pytest.raises(InvalidFile, match=message):
        load_csv(users, io.StringIO(text), update=True, references={"boss": users}, types={"initial": str})
    connection.transaction_manager.commit()
    assert [(user.login, user.age) for user in users] == [("ada", 36)]


def test_an_update_changes_only_its_columns_and_adds_other_rows(connection):
    invoices = connection.root["invoices"] = Collection(Invoice, key=auto("number"), unique=["note"])
    ada = Customer("ada")
    invoices.update(Invoice(number, ada, total=Decimal("3.5"), note=note) for number, note in enumerate("abcd"))
    assert load_csv(invoices, io.StringIO("number,note,total\n,c,1\n0,b,3.50\n1,a,\n2,e,2"), update=True) == 4
    assert [(one.note, str(one.total), one.customer) for one in invoices] == [
        ("b", "3.50", ada), ("a", "None", ada), ("e", "2", ada), ("d", "3.5", ada), ("c", "1", None),
    ]  # fmt: skip
    with pytest.raises(InvalidFile, match="already has a member with note 'd'"):
        load_csv(invoices, io.StringIO("number,note\n0,d"), update=True)
    assert (invoices[0].note, invoices.check()) == ("b", [])


def test_an_update_needs_a_key_which_may_be_composite(connection):
    customers = connection.root["customers"] = Collection(Customer)
    with pytest.raises(TypeError, match="it has no key"):
        load_csv(customers, io.StringIO("email\na"), update=True)
    customers.declare(key=(nocase("email"), "name"))
    ada = customers.add(Customer("a", "Ada"))
    load_csv(customers, io.StringIO("name,email\nAda,A\nBob,A"), update=True)
    assert (ada.email, len(customers)) == ("A", 2)


class Car(Persistent):
    color: str = "red"
    doors = 4

    def __init__(self, name: str, doors: int):
        self.name, self.doors = name, doors


class Taxi(Car):
    color = "yellow"


@pytest.mark.parametrize(("dump", "load"), [(dump_csv, load_csv), (dump_jsonl, load_jsonl)])
def test_class_defaults_are_written(connection, dump, load):
    cars = [Car("old", 0), Taxi("taxi", 0), Car("new", 0)]
    cars[2].color = "blue"
    for car in cars:
        del car.doors
    dump(iter(cars), file := io.StringIO(newline=""))
    copies = connection.root["copies"] = Collection(Car)
    load(copies, io.StringIO(file.getvalue()))
    assert [(car.color, car.doors) for car in copies] == [("red", 4), ("yellow", 4), ("blue", 4)]


@dataclass(eq=False)
class Note(Persistent):
    tags: list[str] = field(default_factory=PersistentList[str])
    votes: dict[str, int] = field(default_factory=PersistentMapping)


def test_a_field_gets_the_persistent_container_of_its_factory(connection):
    notes = connection.root["notes"] = Collection(Note)
    load_jsonl(notes, io.StringIO('{"tags": ["a"], "votes": {}}'))
    connection.transaction_manager.commit()
    (note,) = notes
    note.tags.append("b")
    note.votes["ada"] = 1
    connection.transaction_manager.commit()
    connection.cache.minimize()
    assert (note.tags, note.votes) == (["a", "b"], {"ada": 1})


class Folder(PersistentMapping):
    name: str


class Van(Car):
    __slots__ = ("folder", "unset")


def test_a_dump_has_slots_and_the_key_of_a_member_that_is_a_mapping(connection):
    folders = connection.root["folders"] = Collection(Folder, key="name")
    van, folder = Van("van", 2), Folder(a=1)
    folder.name = "papers"
    van.folder = folders.add(folder)
    dump_jsonl([van], file := io.StringIO())
    assert file.getvalue() == '{"name": "van", "doors": 2, "folder": "papers"}\n'


def test_a_dump_refuses_keys_that_would_collide():
    with pytest.raises(TypeError, match="two keys"):
        dump_jsonl([{"votes": {1: "a", "1": "b"}}], io.StringIO())
