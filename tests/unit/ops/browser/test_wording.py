"""Pages show what differs, say what they have searched, and accept what they display."""

import re
from contextlib import closing

import pytest
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.ops.browser import source

from tests.unit.ops.browser.pages import Item, Site

pytestmark = pytest.mark.integration


@pytest.fixture
def site(tmp_path):
    databases = {}
    with (
        closing(ZODB.DB(ClientStorage(f"embedded:{tmp_path}/db"), databases=databases)) as db,
        closing(ZODB.DB(None, databases=databases, database_name="archive")),
    ):
        yield Site(db)


@pytest.mark.parametrize("position", [0, 3])
def test_only_its_own_row_names_another_database(site, position):
    def add(root):
        items = [Item(f"item {number}") for number in range(4)]
        root._p_jar.get_connection("archive").add(items[position])
        root["items"] = PersistentMapping(enumerate(items))

    site.commit("ada", add)
    rows = re.findall(r"<tr>.*?</tr>", site.browse().click("'items'").html, re.DOTALL)
    assert ["in database archive" in row for row in rows] == [number == position for number in range(4)]


def test_a_filter_says_that_it_has_not_searched_the_objects(site):
    site.commit("ada", lambda root: root.update(items=PersistentMapping(a=Item("chair"), b=Item("desk"))))
    page = site.browse().click("'items'").ask("find=chair")
    assert "not the attributes" in page.text and "No item contains" not in page.text


@pytest.mark.parametrize(
    "values", [(Item("chair"), Item("chair")), ("5 kg", "5\xa0kg"), ("x" * 50 + " kg", "x" * 50 + "\xa0kg")]
)
def test_the_sides_of_a_change_never_look_alike(site, values):
    for value in values:
        tid = site.commit("ada", lambda root, value=value: root.update(value=value))
    html = site.browse().open(f"/transactions/{tid.hex()}").html
    old, new = (re.sub(r"<.*?>|\s", "", re.search(f"<{tag}>(.*?)</{tag}>", html)[1]) for tag in ("del", "ins"))
    assert old != new


@pytest.mark.parametrize("text", ["東京\u3000駅", "می\u200cخواهم", "Quoi\u202f? 5\xa0€"])  # noqa: RUF001
def test_ordinary_text_has_no_escapes(site, text):
    site.commit("ada", lambda root: root.update(text=text, item=Item(text)))
    assert site.browse().html.count(text) == 2


def test_a_displayed_time_and_a_user_in_another_case_find_their_transaction(site):
    site.commit("alice", lambda root: root.update(answer=42))
    log = site.browse().open("/transactions?user=Alice")
    shown = re.search(r"<time[^>]*>(.*?)</time>", log.html)[1]
    assert "alice" in log.open(log._client.get(f"/go?to={shown}").location).text


def test_a_history_says_that_its_object_may_have_been_deleted(site, monkeypatch):
    site.commit("ada", lambda root: root.update(item=Item("chair")))
    site.commit("bob", lambda root: root.pop("item"))
    assert "Nothing that is reachable" in site.browse().open("/object/1/history").text
    monkeypatch.setattr(source, "_MAX_AUTO_SCAN_OBJECTS", 0)
    assert "It was not checked whether the root" in site.browse().open("/object/1/history").text
