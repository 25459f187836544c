"""Loading into containers of the application's own classes."""

import io
from collections.abc import MutableMapping

import pytest
from BTrees.OOBTree import OOBTree
from persistent.mapping import PersistentMapping
from raftstorage.client.collections import Collection, load_jsonl

from tests.unit.client.collections.invoices import Thing


class Prices(MutableMapping):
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


@pytest.mark.parametrize("store", [dict, PersistentMapping, OOBTree])
def test_a_new_container_does_not_overwrite_its_sibling(connection, store):
    things = connection.root["things"] = Collection(Thing, key="number")
    things.add(Thing(number=1, prices={"eu": Prices(store({"net": 1}))}))
    connection.transaction_manager.commit()
    file = io.StringIO('{"number": 1, "prices": {"eu": {"net": 1}, "us": {"net": 2}}}')
    load_jsonl(things, file, types={"number": int, "prices": dict}, update=True)
    connection.transaction_manager.commit()
    connection.cache.minimize()
    assert {name: each["net"] for name, each in things[1].prices.items()} == {"eu": 1, "us": 2}
