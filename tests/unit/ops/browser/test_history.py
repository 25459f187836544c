"""A page of history states only what the stored data shows."""

from __future__ import annotations

import random
from collections import OrderedDict
from contextlib import closing
from itertools import pairwise

import pytest
import ZODB
from BTrees.OOBTree import OOBTree
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection
from raftstorage.ops.inspection import show
from raftstorage.ops.output.errors import CommandError
from ZODB.blob import Blob

from tests.unit.ops.browser.pages import Item, Page, Site, SmallTree

pytestmark = pytest.mark.integration


@pytest.fixture
def site(tmp_path):
    with closing(ZODB.DB(ClientStorage(f"embedded:{tmp_path}/db", blob_dir=tmp_path / "blobs"))) as db:
        yield Site(db)


def describe_changes(old, new, keys):
    """The model's changes, as a page prints them. `keys` maps each key to its label."""
    lines = []
    for key, label in keys.items():
        sides = [f"{sign}{state[key]}" for sign, state in (("-", old), ("+", new)) if key in state]
        if old.get(key) != new.get(key):
            lines.append(f"{label} {' → '.join(sides)}".strip())
    return sorted(lines)


@pytest.mark.parametrize("round_number", range(3))
def test_pages_agree_with_a_model_of_edits_splits_deletions_and_packs(site, round_number, request):
    rng = random.Random(f"{request.config.getoption('seed')} {round_number}")
    keys = [f"k{number:02}" for number in range(28)]
    states = [("creator", site.commit("creator", lambda root: root.update(tree=SmallTree())), {})]
    packed_count = 0
    for number in range(30):
        old = states[-1][2]
        first = rng.randrange(len(keys))
        chosen = keys[first : first + rng.choice([1, 1, 9])]
        is_deletion = rng.random() < 0.35 and old.keys() & chosen
        new = {key: value for key, value in old.items() if key not in chosen}
        new |= {} if is_deletion else dict.fromkeys(chosen, number)

        def edit(root, new=new, chosen=chosen):
            for key in chosen:
                root["tree"].update({key: new[key]}) if key in new else root["tree"].pop(key, None)

        states.append((f"user{number}", site.commit(f"user{number}", edit), new))
        if round_number and number == 8 * round_number:
            site.pack()
            packed_count = len(states)

    def expect_history(labels):
        pairs = list(pairwise(states))[max(0, packed_count - 1) :]
        changes = [(user, describe_changes(old, new, labels)) for (_, _, old), (user, _, new) in pairs]
        return [each for each in reversed(changes) if each[1]]

    tree = site.browse().click("'tree'")
    labels = {key: f"[{key!r}]" for key in keys}
    sections = tree.click("history").list_sections()
    assert [each for each in sections if each[1]] == expect_history(labels)
    assert len(sections) == len(expect_history(labels)) + 1, "the creation, or the last packed transaction"
    for key in rng.sample(sorted(states[-1][2]), 4):
        item = tree.click(repr(key))
        assert item.click("history").list_sections() == expect_history({key: ""})
        for position, (_, tid, state) in enumerate(states, 1):
            then = item.ask(f"at={tid.hex()}")
            if position < packed_count:
                assert "was packed" in then.text
            elif key in state:
                assert then.html.split("<pre>")[1].startswith(f"{state[key]}<")
            else:
                assert "did not exist at that time" in then.text
    for (_, _, old), (_, tid, new) in list(pairwise(states))[packed_count:]:
        page = tree.open(f"/transactions/{tid.hex()}")
        assert all(line in page.text for line in describe_changes(old, new, labels))


def test_nobody_is_credited_with_packed_changes(site):
    created = site.commit("ada", lambda root: root.update(item=Item("chair")))
    site.commit("bob", lambda root: setattr(root["item"], "price", 5))
    last = site.commit("eve", lambda root: setattr(root["item"], "name", "stool"))
    item = site.browse().click("'item'")
    assert "name chair" in item.ask(f"at={created.hex()}").text
    site.pack()

    assert item.click("history").list_sections() == [("eve", [])]
    for page in (item.click("history"), item.open(f"/transactions/{last.hex()}"), item.ask(f"at={created.hex()}")):
        assert "packed" in page.text and "new" not in page.text and "did not exist" not in page.text
    assert show.describe(site.storage, "0x1")["earlier"] == "packed"
    with pytest.raises(CommandError, match="was packed"):
        show.describe(site.storage, "0x1", at=created)


def test_a_key_of_a_large_tree_has_its_own_history(site):
    def add_keys(root):
        root["tree"].update({f"09999-{number}": {} for number in range(200)})

    site.commit(
        "importer", lambda root: root.update(tree=OOBTree({f"{n:05}": {"price": 1} for n in range(20_000)}))
    )
    site.commit("bob", lambda root: root["tree"].update({"10000": {"price": 2}}))
    site.commit("eve", add_keys)
    item = site.browse().click("'tree'").ask("find=10000").click("'10000'")
    assert item.click("history").list_sections() == [
        ("bob", ["['price'] -1 → +2"]),
        ("importer", ["+{'price': 1}"]),
    ]
    assert "'price' 1" in item.click("before").text
    assert "'price' 2" in item.click("before").click("next change").text


def test_a_blob_and_a_large_mapping_show_their_changes(site):
    def replace_content(root):
        with root["blob"].open("w") as file:
            file.write(b"longer")

    site.commit("ada", lambda root: root.update(blob=Blob(b"abc"), large=PersistentMapping.fromkeys(range(5000))))
    site.commit("bob", replace_content)
    history = site.browse().click("'blob'").click("history").text
    assert "3 bytes → 6 bytes" in history and "stored: 3 bytes" in history
    assert "and 4,970 more" in site.browse().click("'large'").click("history").text


def test_a_new_order_of_an_ordered_dict_is_a_change(site):
    site.commit("ada", lambda root: root.update(steps=OrderedDict(pay=1, ship=2)))
    site.commit("bob", lambda root: root.update(steps=OrderedDict(ship=2, pay=1)))
    history = site.browse().click("history").text
    assert "stored again" not in history and "{'ship': 2, 'pay': 1}" in history


def test_a_removed_object_is_marked_until_a_pack_removes_it(site):
    site.commit("ada", lambda root: root.update(item=Item("chair")))
    item = site.browse().click("'item'")
    assert "Nothing that is reachable" not in item.text
    site.commit("bob", lambda root: root.pop("item"))
    assert "Nothing that is reachable" in item.open(item.url).text
    site.pack()
    assert item.open(item.url).status == 404


def test_a_collection_lists_its_members_by_key_and_finds_booleans(tmp_path):
    with open_database(f"embedded:{tmp_path}/db") as db:
        site = Site(db)
        site.commit("ada", lambda root: root.update(items=Collection(Item, key="name", indexes=["is_sold"])))
        site.commit("bob", lambda root: root["items"].update([Item("chair", True), Item("desk"), Item("lamp")]))
        tid = site.commit("eve", lambda root: root["items"].remove(root["items"]["desk"]))
        items = site.browse().click("'items'")
        (_, (removed,)), (_, added), _ = items.click("history").list_sections()
        assert removed.startswith("['desk'] -Item")
        assert [line.split()[0] for line in added] == ["['chair']", "['desk']", "['lamp']"]
        assert removed in items.open(f"/transactions/{tid.hex()}").text
        assert "1 of " in items.ask("is_is_sold=True").text


def test_a_new_database_is_empty(tmp_path):
    with closing(ClientStorage(f"embedded:{tmp_path}/db")) as storage:
        page = Page.open_root(storage)
        assert (page.status, "empty" in page.text) == (200, True)
