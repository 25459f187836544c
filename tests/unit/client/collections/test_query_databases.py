"""Objects of different databases can have the same oid."""

import pytest
import transaction
from persistent.list import PersistentList
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection, each, not_, one_of

from tests.unit.client.collections.invoices import Thing


@pytest.fixture
def connection():
    with (
        open_database("memory:") as db,
        open_database("memory:", database_name="other", databases=db.databases),
        db.connect(transaction.TransactionManager()) as opened,
    ):
        yield opened
        opened.abort()


def test_an_index_is_not_searched_for_an_object_of_a_linked_database(connection):
    ours, theirs = Collection(Thing, key="owner"), Collection(Thing, key="owner")
    connection.root.things, connection.get_connection("other").root.things = ours, theirs
    own, foreign = (things.add(Thing(owner=Thing())).owner for things in (ours, theirs))
    connection.transaction_manager.commit()
    assert own._p_oid == foreign._p_oid
    for condition in (foreign, not_(foreign), one_of([own, foreign]), one_of(theirs.find())):
        with pytest.raises(TypeError, match="database 'other'"):
            ours.find(owner=condition).delete()
    with pytest.raises(TypeError, match="database 'other'"):
        del ours[foreign]
    with connection.db().at(own._p_serial) as past:
        assert past.root.things.find(owner=own).count() == 1


def test_a_list_of_another_database_cannot_be_indexed(connection):
    things = connection.root.things = Collection(Thing, indexes=[each("tags")])
    tags = connection.get_connection("other").root.tags = PersistentList()
    connection.transaction_manager.commit()
    with pytest.raises(TypeError, match="another database"):
        things.add(Thing(tags=tags))
