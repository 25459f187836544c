"""What a client and `status` report: the database's size in an outage, and the objects that cause conflicts."""

from __future__ import annotations

from contextlib import closing

import pytest
import transaction
import ZODB
from BTrees.Length import Length
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientDisconnected, ClientStorage, ConflictError


def test_the_size_keeps_its_last_value_while_no_node_responds(single_node, wait_for, monkeypatch):
    storage = ClientStorage(single_node.addresses, wait_timeout=600)
    with closing(ZODB.DB(storage)) as db:
        assert len(storage) == 1
        with db.transaction() as connection:
            connection.root.other = PersistentMapping()
        known = len(storage), db.getSize()
        assert known[0] == 2
        monkeypatch.setattr("raftstorage.client.storage.storage.SIZE_TIMEOUT_SECONDS", 0.1)
        single_node.pause(0)
        assert (len(storage), db.getSize()) == known
        single_node.kill(0)
        wait_for(lambda: not storage.is_connected(), "the loss of the connection")
        assert (len(storage), db.getSize()) == known
    with pytest.raises(ClientDisconnected):
        storage.getSize()


@pytest.mark.parametrize("order", [("count", "sequence"), ("sequence", "count")])
def test_only_the_object_that_does_not_merge_is_a_hot_spot(single_node, wait_for, order):
    def change(connection):
        for name in order:
            if name == "count":
                connection.root.count.change(1)
            else:
                connection.root.sequence["last"] += 1

    def list_hot_spots():
        return [(each.class_name, each.conflicts) for each in single_node.status(0).contended]

    with closing(ZODB.DB(ClientStorage(single_node.addresses, reservations=False))) as db:
        with db.transaction() as connection:
            connection.root().update(count=Length(), sequence=PersistentMapping(last=0))
        with closing(db.open(transaction.TransactionManager())) as loser:
            for _ in range(3):
                change(loser)
                with db.transaction() as winner:
                    change(winner)
                with pytest.raises(ConflictError):
                    loser.transaction_manager.commit()
                loser.transaction_manager.abort()
        wait_for(lambda: list_hot_spots() == [("persistent.mapping.PersistentMapping", 3)], "the sequence alone")
