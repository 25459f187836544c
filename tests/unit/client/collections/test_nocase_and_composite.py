"""Indexes that ignore case, composite indexes, and automatic keys."""

import hashlib
import unicodedata
from datetime import date

import pytest
import transaction
from raftstorage.client.collections import (
    Collection,
    NotUnique,
    above,
    auto,
    between,
    each,
    nocase,
    not_,
    one_of,
    starts_with,
)
from raftstorage.client.collections.text.collation import collation_key
from raftstorage.client.zodb import POSException

from tests.unit.client.collections.invoices import Customer, Invoice, Thing


def test_collation_keys_are_the_same_under_every_python():
    """Stored indexes depend on this digest. The combining mark shows each character's combining class."""
    text = "\u0323".join(map(chr, range(0x20000))) + "\u0323".join(map(chr, range(0x2F800, 0x2FB00)))
    assert (
        hashlib.sha256(collation_key(text).encode("utf-8", "surrogatepass")).hexdigest()[:16] == "1fb5d2bab9872920"
    )


def test_letters_newer_than_unicode_14_keep_their_case():
    garay_capital_a, garay_small_a = "\U00010d50", "\U00010d70"  # a case pair since Unicode 16
    assert collation_key(f"É{garay_capital_a}") != collation_key(f"É{garay_small_a}")


def test_nocase_key(connection):
    customers = connection.root["customers"] = Collection(Customer, key=nocase("email"))
    customer = customers.add(Customer("Jürgen@Example.org"))
    assert customers[unicodedata.normalize("NFD", "JÜRGEN@example.org")] is customer
    assert "jurgen@example.org" not in customers
    with pytest.raises(NotUnique, match=r"email 'jürgen@example\.org' \(ignoring case\)"):
        customers.add(Customer("jürgen@EXAMPLE.org"))
    with pytest.raises(TypeError, match="declared as str"):
        customers.get(5)
    del customers["jürgen@example.ORG"]
    assert (len(customers), customer.email) == (0, "Jürgen@Example.org")


@pytest.mark.parametrize("index", [nocase("name"), ("email", nocase("name"))])
def test_nocase_order_and_conditions(connection, index):
    names = ["alpha", "Ärzte", "Beta", "delta", "éclair", "Łódź", "Muller", "Müller", "Mullers", "Øre", "Zeta"]
    customers = connection.root["customers"] = Collection(Customer, indexes=[index])
    customers.update(Customer("", name) for name in sorted(names))

    def find(condition):
        return [customer.name for customer in customers.find(name=condition).order_by("name")]

    assert find(not_(None)) == names
    assert find("MÜLLER") == ["Müller"]
    assert find(between("b", "E")) == ["Beta", "delta"]
    assert find(one_of("ZETA", "ALPHA")) == ["alpha", "Zeta"]
    assert find(starts_with("MÜ")) == ["Muller", "Müller", "Mullers"]
    assert find(not_(above("beta"))) == names[:3]


def test_each_item_can_ignore_case(connection):
    things = connection.root["things"] = Collection(Thing, indexes=[each(nocase("tags"))])
    things.update([Thing(tags=("Red", "RED")), Thing(tags=["red", "Blue"]), Thing(tags=())])
    assert things.find(tags="rEd").count() == 2
    assert things.find().group_by("tags").count() == {None: 1, "Blue": 1, "Red": 2}
    assert things.check() == []


def test_composite_key(connection):
    things = connection.root["things"] = Collection(Thing, key=(nocase("country"), "code"))
    thing = things.add(Thing(country="DE", code=1))
    assert (things["de", 1], things.get(("de", 2))) == (thing, None)
    with pytest.raises(TypeError, match=r"the key is a tuple of \(country, code\)"):
        things.get("de")
    with pytest.raises(TypeError, match="must not be None"):
        things.add(Thing(country="DE", code=None))


def test_only_a_nested_tuple_is_composite(connection):
    both = connection.root["both"] = Collection(Thing, unique=[("a", "b")])
    both.update([Thing(a=1, b=1), Thing(a=1, b=2), Thing(a=1, b=None), Thing(a=1, b=None)])
    with pytest.raises(NotUnique, match="a 1 and b 2"):
        both.add(Thing(a=1, b=2))
    separate = connection.root["separate"] = Collection(Thing, unique=("a", "b"))
    with pytest.raises(NotUnique, match="a 1"):
        separate.update([Thing(a=1, b=1), Thing(a=1, b=2)])


@pytest.mark.parametrize(
    ("declaration", "message"),
    [
        ({"indexes": ["a", nocase("a")]}, "declared twice"),
        ({"indexes": [("a", "b")], "unique": [("a", "b")]}, "declared twice"),
        ({"indexes": [("a", "a")]}, "names an attribute twice"),
        ({"indexes": [nocase("a"), ("a", "b")]}, "with and without nocase"),
        ({"indexes": [each("a"), ("a", "b")]}, "cannot be part of a composite"),
        ({"indexes": [("a", each("b"))]}, "attribute name"),
        ({"indexes": [["a", "b"]]}, "a tuple of these"),
        ({"indexes": [()]}, "attribute name"),
        ({"indexes": nocase("a")}, "requires a list"),
        ({"indexes": [("a", "b")], "protects": ["a"]}, "requires an index on that attribute"),
        ({"key": auto(("a", "b"))}, "requires an attribute name"),
    ],
)
def test_invalid_declarations(declaration, message):
    with pytest.raises((TypeError, ValueError), match=message):
        Collection(Thing, **declaration)


def test_a_composite_index_serves_an_equality_with_a_range_or_order(connection):
    invoices = connection.root["invoices"] = Collection(Invoice, indexes=[("customer", "issued")])
    ada, bob = Customer("ada"), Customer("bob")
    invoices.update(Invoice(day, (ada, bob)[day % 2], date(2026, 1, day)) for day in range(1, 29))
    connection.transaction_manager.commit()
    members = list(invoices)
    connection.cache.minimize()
    for query, count in [
        (invoices.find(customer=ada, issued=above(date(2026, 1, 20))), 4),
        (invoices.find(customer=ada).order_by("-issued"), 14),
        (invoices.find(customer=ada, issued=date(2026, 1, 2)) | invoices.find(customer=bob), 15),
    ]:
        assert "by the index on (customer, issued)" in query.explain()
        assert len(query.ids()) == count
    assert all(member._p_changed is None for member in members)


def test_an_index_becomes_nocase_and_an_earlier_change_is_undone(connection):
    db, commit = connection.db(), connection.transaction_manager.commit
    customers = connection.root["customers"] = Collection(Customer, key="email")
    customers.update([Customer("Ada"), Customer("Bob")])
    commit()
    bob = customers["Bob"]
    del customers["Bob"]
    commit()
    removal = db.undo_log()[0].tid
    assert customers.declare(key=nocase("email"))
    commit()
    assert customers["ADA"].email == "Ada"  # found by a scan
    customers.rebuild()
    db.undo(removal)
    connection.sync()
    assert (customers["BOB"], customers.check()) == (bob, [])


class LastWriterLoses(Thing):
    def _p_resolveConflict(self, old, theirs, ours):
        return theirs


@pytest.mark.parametrize("index", [nocase("name"), ("other", nocase("name"))])
def test_conflict_resolution_cannot_separate_a_member_from_its_index(connection, index):
    things = connection.root["things"] = Collection(Thing, indexes=[index])
    thing = things.add(LastWriterLoses(name="ada", other=1))
    connection.transaction_manager.commit()
    thing.name = "Bob"
    with connection.db().connect(transaction.TransactionManager()) as other:
        other.get(thing._p_oid).name = "ADA"
        other.transaction_manager.commit()
    with pytest.raises(POSException.ConflictError):
        connection.transaction_manager.commit()


def test_automatic_keys_skip_used_keys_and_are_not_reused(connection):
    invoices = Collection(Invoice, key=auto("number"), unique=["note"])
    assert [invoices.add(Invoice(number)).number for number in (None, 3, None)] == [1, 3, 4]
    connection.root["invoices"] = invoices
    invoices.update(Invoice(number) for number in range(100, 200))
    numbers = [invoices.add(Invoice()).number for _ in range(100)]
    assert numbers == sorted(set(numbers))
    connection.transaction_manager.commit()
    aborted = invoices.add(Invoice(note="taken")).number
    rejected = Invoice(note="taken")
    with pytest.raises(NotUnique):
        invoices.add(rejected)
    assert rejected.number is None
    connection.abort()
    assert invoices.add(Invoice()).number > aborted
    invoices.declare(key="number")
    with pytest.raises(TypeError, match="must not be None"):
        invoices.add(Invoice())


def test_adding_to_a_collection_outside_a_database_does_not_read_earlier_members(connection):
    class Watched(Invoice):
        reads = 0

        def __getattribute__(self, name):
            Watched.reads += 1
            return super().__getattribute__(name)

    invoices = Collection(Invoice, key=auto("number"))
    watched = invoices.add(Watched())
    reads = Watched.reads
    added = [invoices.add(Invoice()) for _ in range(3)]
    assert Watched.reads == reads
    invoices.remove(watched)
    invoices.update([*added, Invoice()])
    connection.root["invoices"] = invoices
    assert invoices.find().distinct("number") == [2, 3, 4, 5]
