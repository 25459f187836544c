"""Without a scan, a transaction's page links to single nodes of a BTree. No page takes one for the whole tree."""

import random
import re
from contextlib import closing
from html import unescape

import pytest
import ZODB
from BTrees.OOBTree import OOBTree
from raftstorage.client import ClientStorage
from raftstorage.ops.browser import snapshot, source

from tests.unit.ops.browser.pages import Item, Site, SmallTree, strip_tags

pytestmark = pytest.mark.integration


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(source, "_MAX_AUTO_SCAN_OBJECTS", 0)
    with closing(ZODB.DB(ClientStorage(f"embedded:{tmp_path}/db"))) as db:
        yield Site(db)


def open_first_object(site, tid):
    page = site.browse().open(f"/transactions/{tid.hex()}")
    return page.open(unescape(re.search(r'<h2><a href="([^"]*)"', page.html)[1]))


def test_a_key_keeps_its_history_when_a_split_moves_it(site):
    site.commit("ada", lambda root: root.update(prices=OOBTree({f"p{n:03}": n for n in range(200)})))
    first = site.commit("bob", lambda root: root["prices"].update({"p104": 1}))
    site.commit("eve", lambda root: root["prices"].update({f"p090-{n:02}": 0 for n in range(16)}))
    site.commit("joe", lambda root: root["prices"].update({"p104": 777}))
    bucket = open_first_object(site, first)
    assert "only one node" in bucket.text
    item = bucket.click("'p104'")
    assert [user for user, _ in item.click("history").list_sections()] == ["joe", "bob", "ada"]
    assert "<pre>777<" in item.click("back to now").html
    added = dict(bucket.click("history").list_sections())["eve"]
    assert added == [f"['p090-{n:02}'] +0" for n in range(16)]


@pytest.mark.parametrize("followed_leaves", [50, 1])
def test_every_link_from_a_transaction_agrees_with_a_model(site, monkeypatch, rng, followed_leaves):
    """The oracle is a dictionary for each transaction. Its user's name is its position."""
    monkeypatch.setattr(snapshot, "MAX_FOLLOWED_LEAVES", followed_leaves)
    states, tids = [{}], [site.commit("0", lambda root: root.update(tree=SmallTree()))]
    for number in range(1, 9):
        new, first = dict(states[-1]), rng.randrange(40)
        is_deletion = number % 4 == 0
        keys = (
            rng.sample(sorted(new), min(3, len(new))) if is_deletion else range(first, first + rng.choice([2, 7]))
        )

        def edit(root, new=new, keys=keys, is_deletion=is_deletion, number=number):
            for key in keys:
                if is_deletion:
                    del root["tree"][key], new[key]
                else:
                    new[key] = f"v{key}.{number}"
                    root["tree"][key] = Item(new[key]) if key % 2 else new[key]

        tids.append(site.commit(str(number), edit))
        states.append(new)

    root = site.browse()
    seen, counts = set(), {"histories": 0, "items": 0}
    queue = [(f"/transactions/{tid.hex()}", 0) for tid in tids[1:]]
    while queue:
        url, depth = queue.pop()
        if url in seen:
            continue
        seen.add(url)
        page = root.open(url)
        assert page.status in (200, 404), url
        check_page(page, states, tids, counts)
        links = [unescape(each) for each in re.findall(r'href="(/object/[^"]*)"', page.html)]
        links = [each for each in links if "/references" not in each and "way=0+root" not in each]
        # The pages of a transaction are followed completely, and the later ones in a sample.
        queue += [(each, depth + 1) for each in (links if not depth else sample(rng, links, depth))]
    assert all(counts.values()), counts


def sample(rng: random.Random, links, depth):
    links = list(dict.fromkeys(links))
    if depth > 1:
        return []
    return [each for each in links if "/history" in each or "at=" not in each] + rng.sample(links, 1)


def check_page(page, states, tids, counts):
    trail = strip_tags(re.search(r'<p class="way.*?</p>|$', page.html)[0])
    own_key = re.fullmatch(r"0x\w+\[(\d+)\]", trail)
    at = re.search(r"at=(\w+)", page.url)
    state = states[sum(tid.hex() <= at[1] for tid in tids) - 1] if at else states[-1]
    is_denied = re.search("does not exist now|did not exist at that time|was removed from this path", page.text)
    if own_key:
        counts["items"] += 1
        assert not (is_denied and "This item" in page.text and int(own_key[1]) in state), page.url
        assert "was removed from this path" not in page.text, page.url
    if "/history" not in page.url:
        return
    for section in re.findall(r"<section>.*?</section>", page.html, re.DOTALL):
        number = int(re.search(r'class="user">(.*?)<', section)[1])
        for change in map(strip_tags, re.findall(r"<li.*?</li>", section, re.DOTALL)):
            key = re.match(r"\[(\d+)\]", change) or (not change.startswith(".") and own_key)
            if key and "may have moved" not in section:
                counts["histories"] += 1
                old, new = (states[each].get(int(key[1])) for each in (number - 1, number))
                assert old != new, f"{page.url}: user {number} has not made the change {change}"
                assert (" +" in f" {change}") == (new is not None), f"{page.url}: {change}"
