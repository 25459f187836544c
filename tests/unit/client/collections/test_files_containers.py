"""Loading into containers of the application's own classes."""

import io
from collections.abc import MutableMapping

import pytest
from BTrees.Length import Length
from BTrees.OOBTree import OOBTree
from persistent.mapping import PersistentMapping
from raftstorage.client.collections import Collection, InvalidFile, load_jsonl

from tests.unit.client.collections.invoices import Thing


class Prices(MutableMapping):
    __slots__ = ("store",)

    def __init__(self, store):
        self.store = store

    def __getitem__(self, key):
        return self.store[key]

    def __setitem__(self, key, value):
        self.store[key] = value

    def __delitem__(self, key):
        del self.store[key]

    def __iter__(self):
        return iter(self.store)

    def __len__(self):
        return len(self.store)


class Wrapper(Prices):
    store = None  # hides the slot


class Counted(Wrapper):
    def __init__(self, store):
        self.store, self.size = store, Length(len(store))

    def __setitem__(self, key, value):
        self.size.change(key not in self)
        super().__setitem__(key, value)

    def __delitem__(self, key):
        self.size.change(-1)
        super().__delitem__(key)


class Folder(PersistentMapping):
    pass


@pytest.mark.parametrize("cls", [Prices, Wrapper, Counted])
@pytest.mark.parametrize("store", [dict, PersistentMapping, OOBTree, Wrapper])
def test_a_new_container_does_not_overwrite_its_sibling(connection, cls, store):
    things = connection.root["things"] = Collection(Thing, key="number")
    things.add(Thing(number=1, prices={"eu": cls(store({"net": 1}))}))
    connection.transaction_manager.commit()
    file = io.StringIO('{"number": 1, "prices": {"eu": {"net": 1}, "us": {"net": 2, "gross": 3}}}')
    load_jsonl(things, file, types={"number": int, "prices": dict}, update=True)
    connection.transaction_manager.commit()
    connection.cache.minimize()
    assert {name: each["net"] for name, each in things[1].prices.items()} == {"eu": 1, "us": 2}
    if cls is Counted:
        assert [each.size() for each in things[1].prices.values()] == [1, 2]


@pytest.mark.parametrize("is_store", [False, True])
def test_a_container_with_persistent_state_that_may_be_shared_is_refused(connection, is_store):
    things = connection.root["things"] = Collection(Thing, key="number")
    prices = Wrapper(Folder(net=1)) if is_store else Folder(net=1)
    prices.rates = None if is_store else PersistentMapping(usd=2)
    things.add(Thing(number=1, prices=prices))
    file = io.StringIO('{"number": 1, "prices": {"net": 2}}')
    with pytest.raises(InvalidFile, match="may be shared"):
        load_jsonl(things, file, types={"number": int, "prices": dict}, update=True)
    assert dict(things[1].prices) == {"net": 1}
