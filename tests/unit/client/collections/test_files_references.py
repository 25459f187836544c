"""A reference survives a dump and a load, or is refused."""

import io
from typing import Any

import pytest
from persistent.list import PersistentList
from raftstorage.client.collections import (
    Collection,
    InvalidFile,
    auto,
    dump_csv,
    dump_jsonl,
    load_csv,
    load_jsonl,
)

from tests.unit.client.collections.invoices import Thing


@pytest.fixture
def pages(connection):
    connection.root.pages = Collection(Thing, key="path")
    return connection.root.pages


def load_links(pages, text, hint, load=load_jsonl):
    load(pages, io.StringIO(text), types={"path": str, "links": hint}, references={"links": pages})


@pytest.mark.parametrize("hint", [list, PersistentList, tuple, set | None, list[Any], tuple[Any, ...]], ids=str)
def test_the_items_of_an_untyped_sequence_are_looked_up(pages, hint):
    load_links(pages, '{"path": "a", "links": ["b"]}\n{"path": "b", "links": ["a"]}', hint)
    assert [list(page.links) for page in pages] == [[pages["b"]], [pages["a"]]]


@pytest.mark.parametrize(("hint", "links"), [(dict, '{"a": "a"}'), (list[list], '[["a"]]')])
def test_a_container_whose_type_does_not_show_the_references_is_refused(pages, hint, links):
    with pytest.raises(InvalidFile, match="which of its values are references"):
        load_links(pages, f'{{"path": "a", "links": {links}}}', hint)


def test_references_can_be_the_keys_of_a_mapping(pages):
    load_links(pages, '{"path": "a", "links": {"a": "a"}}', dict[Thing, Any])
    assert pages["a"].links == {pages["a"]: "a"}


@pytest.mark.parametrize(("dump", "load"), [(dump_csv, load_csv), (dump_jsonl, load_jsonl)])
def test_a_key_can_be_the_empty_string(pages, dump, load):
    home = pages.add(Thing(path="", links=None))
    dump([Thing(path="a", links=home), Thing(path="b", links=None)], file := io.StringIO())
    load_links(pages, file.getvalue(), Thing | None, load)
    assert [page.links for page in pages] == [None, home, None]


def test_an_empty_string_that_is_no_key_means_none(pages):
    load_links(pages, '{"path": "a", "links": ""}', Thing | None)
    assert pages["a"].links is None


def test_a_dump_refuses_a_reference_to_a_member_that_has_no_key_yet(pages):
    page = pages.add(Thing(path="a"))
    pages.declare(key=auto("number"))
    with pytest.raises(TypeError, match="has no key yet"):
        dump_jsonl([Thing(links=page)], io.StringIO())


def test_an_optional_value_of_any_type_is_looked_up(pages):
    load_links(pages, '{"path": "a", "links": "a"}', Any | None)
    assert pages["a"].links is pages["a"]
