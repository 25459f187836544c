"""Collections and queries follow Python's protocols, or raise."""

import copy
import pickle

import pytest
from raftstorage.client.collections import Collection
from raftstorage.client.zodb import POSException

from tests.unit.client.collections.invoices import Customer, Thing

VIEWS = {
    "collection": lambda things: things,
    "query": lambda things: things.find(),
    "sliced query": lambda things: things.find().order_by("n")[:5],
}


@pytest.fixture(params=["unattached", "pending", "uncommitted", "committed"])
def filled(request, connection):
    """A collection with the keys 0 to 2, and its members."""
    things, members = Collection(Thing, key="n"), [Thing(n=n) for n in range(3)]
    if request.param == "uncommitted":
        connection.add(things)
    things.update(members)
    if request.param != "unattached":
        connection.root.things = things
    if request.param == "committed":
        connection.transaction_manager.commit()
    return things, members


@pytest.mark.parametrize("view", VIEWS)
def test_each_protocol_agrees_with_a_list_or_raises(filled, view):
    things, members = filled
    found = VIEWS[view](things)
    with pytest.raises(TypeError):
        reversed(found)
    assert (found == found, found == members, found in {found}) == (True, False, True)  # by identity
    if view != "collection" and things._p_jar is None:
        for use in (list, bool, lambda query: members[0] in query):
            with pytest.raises(POSException.ConnectionStateError):
                use(found)
        return
    assert (members[0] in found, Thing(n=0) in found, Customer("a") in found) == (True, False, False)
    assert (sorted(found, key=lambda each: each.n), bool(found)) == (members, True)
    if view == "collection":
        assert len(found) == 3
    else:
        assert list(copy.copy(found)) == list(found)
        with pytest.raises(TypeError, match="count"):
            len(found)


@pytest.mark.parametrize("duplicate", [copy.deepcopy, lambda each: pickle.loads(pickle.dumps(each))])
def test_a_copy_has_its_own_members_or_raises(filled, duplicate):
    things, members = filled
    with pytest.raises(TypeError, match=r"connection\.copy"):
        copy.copy(things)
    made = duplicate(things)
    if things._pending_members:
        assert [(each.n, each in members) for each in made] == [(0, False), (1, False), (2, False)]
    else:
        with pytest.raises(POSException.StateLoadError, match=r"connection\.copy"):
            list(made)


def test_an_empty_collection_has_no_truth_value(connection):
    things = connection.root.things = Collection(Thing)
    with pytest.raises(TypeError, match=r"len\(\) or `is None`"):
        assert things
    assert not things.find()


@pytest.mark.parametrize("is_committed", [False, True])
def test_a_reference_is_a_key_wherever_a_key_is_accepted(connection, is_committed):
    bans, banned, other = Collection(Thing, key="user"), Customer("a"), Customer("b")
    connection.root.all = bans, other
    connection.add(bans)
    ban = bans.add(Thing(user=banned))
    if is_committed:
        connection.transaction_manager.commit()
    assert (banned in bans, ban in bans, other in bans, bans[banned]) == (True, True, False, ban)
    assert banned not in bans.find()
    assert (bans.discard(other), bans.discard(banned), len(bans)) == (False, True, 0)


def test_a_reference_key_needs_a_database_like_any_key():
    bans, banned = Collection(Thing, key="user"), Customer("a")
    bans.add(Thing(user=banned))
    for use in (bans.__contains__, bans.discard, bans.get):
        with pytest.raises(POSException.ConnectionStateError):
            use(banned)
