"""Above each of the browser's limits, a page is right or says what it has not checked."""

from __future__ import annotations

import random
import re
from contextlib import closing
from itertools import pairwise

import pytest
import ZODB
from BTrees.OOBTree import OOBTree, OOTreeSet
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection
from raftstorage.ops.browser import changes, history_views, source, trails, views
from raftstorage.ops.cli import app
from typer.testing import CliRunner
from ZODB.blob import Blob

from tests.unit.ops.browser.pages import Item, Site, SmallTree, strip_tags

pytestmark = pytest.mark.integration

NO_SCAN = {(source, "_MAX_AUTO_SCAN_OBJECTS"): 0}
LIMITS = {
    "none": {},
    "objects": NO_SCAN,
    "nodes": {(changes, "MAX_COUNTED_LEAVES"): 2},
    "records": {(history_views, "MAX_COMPARED_RECORDS"): 6},
    "page": {(history_views, "_MAX_SHOWN_CHANGES"): 2, (history_views, "_MAX_CONTINUED_CHANGES"): 3},
    "loads": NO_SCAN | {(trails, "MAX_STEP_LOADS"): 1},
}
LIMITS["all"] = {name: value for limits in LIMITS.values() for name, value in limits.items()}
#: The marks that a page may show instead of a BTree's changes, by the limit that excuses them.
MARKS = {"nodes": "than can be compared|too many items", "records": "too large to compare this node"}
MARKS["all"] = "|".join(MARKS.values())


def lower(monkeypatch, limits):
    for (module, name), value in limits.items():
        monkeypatch.setattr(module, name, value)


@pytest.fixture
def site(tmp_path, monkeypatch):
    lower(monkeypatch, NO_SCAN)
    with closing(ZODB.DB(ClientStorage(f"embedded:{tmp_path}/db", blob_dir=tmp_path / "blobs"))) as db:
        yield Site(db)


@pytest.fixture(scope="module")
def edited_site(tmp_path_factory, request):
    """A site after random edits, and its states: the tid, and each key's oid and name."""
    rng = random.Random(request.config.getoption("seed"))
    with closing(ZODB.DB(ClientStorage(f"embedded:{tmp_path_factory.mktemp('edited')}/db"))) as db:
        site, objects = Site(db), {}
        states = [(site.commit("ada", lambda root: root.update(tree=SmallTree())), {})]

        def edit(root):
            tree, model = root["tree"], dict(states[-1][1])
            first, kind = rng.randrange(40), rng.choice(["add", "add", "delete", "move"] if model else ["add"])
            if kind == "move":  # also edits an object, whose transaction then shows a path
                old, edited = rng.choice(sorted(model)), rng.choice(sorted(model))
                tree[edited].price = len(states)
                if first not in model:
                    tree[first], model[first] = tree.pop(old), model.pop(old)
            for key in range(first, first + rng.choice([1, 1, 25])):
                if kind == "add" and key not in model:
                    tree[key] = item = Item("item")
                    root._p_jar.add(item)
                    model[key] = f"0x{int.from_bytes(item._p_oid):x}"
                elif kind == "delete" and key in model:
                    del tree[key], model[key]
            objects["model"] = model

        while len(states) < 16:
            if (tid := site.commit("bob", edit)) != states[-1][0]:
                states.append((tid, objects["model"]))
        yield site, states


def list_changes(page, section):
    """Return the sign, key and oid of each item in a section, and on the pages that continue it."""
    pattern = r'class="step">\[(\d+)\].*?<(del|ins)><a class="object"[^>]* title="\S+ (0x\w+)"'
    found = [match for item in section.split("<li>") for match in re.findall(pattern, item, re.DOTALL)]
    if rest := re.search(r'href="([^"]*)">and \d+ more', section):
        (following,) = list_sections(page.open(rest[1].replace("&amp;", "&")))
        found += list_changes(page, following)
    return found


def list_sections(page):
    return re.findall(r"<section>.*?</section>", page.html, re.DOTALL)


@pytest.mark.parametrize("limit", LIMITS)
def test_transactions_agree_with_the_model(edited_site, limit, monkeypatch):
    site, states = edited_site
    lower(monkeypatch, LIMITS[limit])
    root = site.browse()
    for (_, old), (tid, new) in pairwise(states):
        pages = [root.open(f"/transactions/{tid.hex()}")]
        while pages[-1].find_link("more objects"):
            pages.append(pages[-1].click("more objects"))
        found, is_marked = set(), False
        for section in (each for page in pages for each in list_sections(page)):
            heading = strip_tags(section.partition("</h2>")[0])
            if path := re.match(r"root\['tree'\]\[(\d+)\] Item (0x\w+)", heading):
                assert new[int(path[1])] == path[2], "the path is not that of the transaction's time"
            if limit in MARKS and re.search(MARKS[limit], section):
                is_marked = True
            elif limit == "records":  # each page has all changes of the tree
                found |= set(list_changes(root, section))
            else:
                listed = list_changes(root, section)
                assert len(found | set(listed)) == len(found) + len(listed), "a change is listed twice"
                found |= set(listed)
        expected = {(str(key), "del", oid) for key, oid in old.items() - new.items()}
        expected |= {(str(key), "ins", oid) for key, oid in new.items() - old.items()}
        assert found <= expected if is_marked else found == expected


@pytest.mark.parametrize("limit", ["none", "objects", "loads"])
def test_paths_agree_with_the_model(edited_site, limit, monkeypatch, rng):
    site, states = edited_site
    lower(monkeypatch, LIMITS[limit])
    tree = site.browse().click("'tree'")
    for tid, then in states:
        for key in rng.sample(sorted(then), min(len(then), 2)):
            item = tree.ask(f"at={tid.hex()}&find={key}").click(str(key))
            other_tid, other = rng.choice(states)
            for page, state, mark in (
                (item.click("back to now"), states[-1][1], "was removed from this path"),
                (item.open(item.url.replace(tid.hex(), other_tid.hex())), other, "did not lead here"),
            ):
                if not (limit == "loads" and "not checked whether this path" in page.text):
                    assert (mark in page.text) == (state.get(key) != then[key])


def test_nodes_that_were_changed_and_then_unlinked_count_once(site):
    def edit_and_clear(root):
        root["tree"].update({0: "edited", 19: "edited", 20: "added"})
        root["tree"].clear()

    site.commit("ada", lambda root: root.update(tree=SmallTree(dict.fromkeys(range(20), 1))))
    page = site.browse().open(f"/transactions/{site.commit('bob', edit_and_clear).hex()}")
    assert (page.html.count("<del>"), page.html.count("<ins>")) == (20, 0)


def test_a_path_through_a_large_tree_costs_a_few_loads(site, monkeypatch):
    created = site.commit(
        "ada", lambda root: root.update(tree=SmallTree({f"k{n}": Item("a") for n in range(300)}))
    )
    site.commit("bob", lambda root: root["tree"].pop("k150"))
    tree = site.browse().click("'tree'")
    item = tree.ask(f"at={created.hex()}&find=k150").click("'k150'")
    loads, load = [], ClientStorage.loadBefore
    monkeypatch.setattr(ClientStorage, "loadBefore", lambda *arguments: loads.append(1) or load(*arguments))
    now = item.click("back to now").text
    assert "removed from this path: root['tree']['k150']" in now and "not checked whether the root" in now
    assert len(loads) < 20
    assert "not checked" not in tree.click("'k0'").text
    history = tree.ask("find=k150").click("history of 'k150'").list_sections()
    assert [(user, lines[0][:5]) for user, lines in history] == [("bob", "-Item"), ("ada", "+Item")]


@pytest.mark.parametrize(
    ("create", "labels"),
    [
        (lambda item: PersistentMapping(a=item), ["'a'"]),
        (lambda item: PersistentMapping(a={"b": [item]}), ["'a'", "'b'", "0"]),
        (lambda item: OOBTree({"a": {"b": item}}), ["Item"]),
        (lambda item: OOTreeSet([(1, item)]), ["Item"]),
    ],
)
def test_each_kind_of_step_is_checked(site, create, labels):
    site.commit("ada", lambda root: root.update(holder=create(Item("chair"))))
    page = site.browse().click("'holder'")
    for label in labels:
        page = page.click(label)
    assert "chair" in page.text and "this path" not in page.text
    site.commit("bob", lambda root: root["holder"].clear())
    assert "removed from this path" in page.open(page.url).text


def test_a_collections_member_is_checked_by_its_key(tmp_path):
    with open_database(f"embedded:{tmp_path}/db") as db:
        site = Site(db)
        site.commit("ada", lambda root: root.update(items=Collection(Item, key="name")))
        site.commit("ada", lambda root: root["items"].update([Item("chair"), Item("desk"), Item("lamp")]))
        pages = [site.browse().click("'items'").click(name) for name in ("'chair'", "'desk'", "'lamp'")]
        site.commit("bob", lambda root: root["items"].remove(root["items"]["desk"]))
        site.commit("bob", lambda root: setattr(root["items"]["lamp"], "name", "light"))
        assert ["this path" in page.open(page.url).text for page in pages] == [False, True, True]


def test_a_blob_has_its_size_and_a_preview_or_a_reason(site, monkeypatch):
    monkeypatch.setattr(views, "_MAX_AUTO_FETCH_BYTES", 100)
    png = b"\x89PNG\r\n\x1a\n"
    blobs = {"icon": Blob(png), "photo": Blob(png + bytes(2000)), "binary": Blob(bytes(9))}
    site.commit("ada", lambda root: root.update(blobs, more=[PersistentMapping() for _ in range(1100)]))
    icon, photo, binary = (site.browse().click(repr(name)) for name in blobs)
    assert re.findall(r"\d+ bytes", icon.text) == ["8 bytes"] and "<img" in icon.html
    assert "2,008 bytes" in photo.text and "<img" not in photo.html
    assert "<img" in photo.click("show a preview").html
    assert "Only texts and" in binary.text


def test_whatever_is_cut_links_to_itself(site):
    def fill(root):
        root["rows"] = PersistentMapping(a=Item("a" * 99 + "END"), b=Item("b"))
        root["nested"] = OOBTree({"a": {"short": 1, "long": "n" * 500 + "END"}})
        root["set"] = OOTreeSet(["one", "two"])

    def read_value(page):
        return page.html.partition("<pre>")[2].partition("</pre>")[0]

    site.commit("ada", fill)
    site.commit("bob", lambda root: root["nested"].update({"a": {"short": 1, "long": "n" * 500 + "NEW"}}))
    root = site.browse()
    assert read_value(root.click("'rows'").click("open")) == "a" * 99 + "END"
    assert read_value(root.click("'nested'").click("… 103 more characters")).endswith("nNEW")
    history = root.click("'nested'").click("history")
    assert read_value(history.click("old text")).endswith("nEND")
    assert read_value(history.click("new text")).endswith("nNEW")
    assert read_value(history.click("… 103 more characters")).endswith("nEND")
    assert read_value(root.click("'set'").click("'two'")) == "two"


def test_a_history_continues_a_long_list_of_changes(site):
    site.commit("ada", lambda root: root.update(large=PersistentMapping.fromkeys(range(60))))
    site.commit("bob", lambda root: root["large"].pop(0))
    rest = site.browse().click("'large'").click("history").click("and 30 more")
    assert rest.list_sections() == [("ada", [f"[{key}] +None" for key in range(30, 60)])]


def test_a_deleted_key_of_a_mapping_links_to_its_history(site):
    site.commit("ada", lambda root: root.update(prices=PersistentMapping(tea=1, jam=2)))
    site.commit("bob", lambda root: root["prices"].pop("jam"))
    history = site.browse().click("'prices'").ask("find=jam").click("history of 'jam'")
    assert history.list_sections() == [("bob", ["-2"]), ("ada", ["+2"])]


@pytest.mark.parametrize("command", [["browse", "--no-open"], ["shell"], ["mirror", "unused"]])
def test_a_bare_directory_gets_the_advice_for_its_contents(site, tmp_path, command):
    backup = str(tmp_path / "backup")
    assert CliRunner().invoke(app, ["backup", backup, "--cluster", f"embedded:{tmp_path}/db"]).exit_code == 0
    for path, scheme in ((backup, "backup:"), (f"{tmp_path}/db", "embedded:")):
        output = CliRunner().invoke(app, [*command, "--cluster", path]).output
        assert output.endswith(f"write {scheme}{path}\n")


def test_an_empty_last_page_of_a_history_does_not_deny_the_newer_changes(site, monkeypatch):
    lower(monkeypatch, {(history_views, "PAGE_SIZE"): 1})
    site.commit("ada", lambda root: root.update(prices=PersistentMapping(tea=1)))
    site.commit("bob", lambda root: root["prices"].update(jam=2))
    history = site.browse().click("'prices'").click("'jam'").click("history")
    assert "No older transaction has changed it" in history.click("older").text


@pytest.mark.parametrize(("key", "others"), [("jam", []), (7, []), ("jam", ["egg"]), ("jam", [None])])
def test_a_deleted_last_key_of_a_tree_links_to_its_history(site, key, others):
    site.commit("ada", lambda root: root.update(prices=OOBTree(dict.fromkeys([*others, key], 2))))
    site.commit("bob", lambda root: root["prices"].pop(key))
    page = site.browse().click("'prices'").ask(f"find={key}")
    assert "No key follows it" in page.text
    assert ("No items" in page.text) == (not others)
    assert page.click(f"history of {key!r}").list_sections() == [("bob", ["-2"]), ("ada", ["+2"])]


def test_a_transactions_page_loads_only_its_own_objects_and_the_btree_nodes(site, monkeypatch):
    tree = OOBTree({number: Item("item") for number in range(1000)})
    tid = site.commit("ada", lambda root: root.update(tree=tree))
    page, loaded, load = site.browse(), set(), site.storage.loadBefore
    monkeypatch.setattr(site.storage, "loadBefore", lambda oid, before: loaded.add(oid) or load(oid, before))
    assert page.open(f"/transactions/{tid.hex()}").status == 200
    assert len(loaded) < 300


def test_an_emptied_subclass_of_a_btree_is_no_plain_object(site):
    site.commit("ada", lambda root: root.update(tree=SmallTree(dict.fromkeys(range(20), 0))))
    tid = site.commit("ada", lambda root: root["tree"].clear())
    assert changes.find_plain_objects(source.Source(site.storage).get_transaction(tid)) == set()
