"""`raftstorage revert` on random object graphs, compared with a model made of plain dictionaries."""

from __future__ import annotations

import json
from copy import deepcopy
from dataclasses import dataclass, field

import pytest
from persistent.mapping import PersistentMapping
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection
from raftstorage.ops.cli import app
from typer.testing import CliRunner

pytestmark = pytest.mark.integration

SITE = 0


class Folder(PersistentMapping):
    version = 0
    __parent__ = None


@dataclass
class State:
    """The model of one folder. `items` has its children and its links to arbitrary other folders."""

    version: int
    parent: int | None
    items: dict[str, int] = field(default_factory=dict)


def reachable(model, starts, stop=()):
    found = set(starts)
    while more := {each for number in found for each in model[number].items.values()} - found - set(stop):
        found |= more
    return found


class Site:
    """Applies the same random changes to a database and to the model."""

    def __init__(self, rng, connection):
        self.rng = rng
        self.has_parent_pointers = rng.random() < 0.7
        self.model = {SITE: State(0, None)}
        self.members = set()  # of a collection outside the tree
        self.version = 0
        self.oids = {}
        connection.root["site"] = site = Folder()
        connection.root["all"] = Collection(Folder, indexes=["version"])
        connection.add(site)
        self.oids[SITE] = site._p_oid

    def change(self, connection, kinds):
        live = sorted(reachable(self.model, [SITE]))
        number, other = self.rng.choice(live), self.rng.choice(live)
        items, kind = self.model[number].items, self.rng.choice(kinds)
        self.version += 1
        if kind == "add":
            new, folder = len(self.model), Folder()
            connection.add(folder)
            self.oids[new], items[f"child{new}"] = folder._p_oid, new
            self.model[new] = State(0, number if self.has_parent_pointers else None)
            self.store(connection, new)
            if self.rng.random() < 0.4:
                connection.root["all"].add(folder)
                self.members.add(new)
        elif kind == "link":
            items[f"link{self.version}"] = other
        elif kind == "delete" and items:
            del items[self.rng.choice(sorted(items))]
        self.model[number].version = self.version
        self.store(connection, number)

    def store(self, connection, number):
        folder, state = connection.get(self.oids[number]), self.model[number]
        folder.clear()
        folder.update({key: connection.get(self.oids[each]) for key, each in state.items.items()})
        folder.version = state.version
        folder.__parent__ = None if state.parent is None else connection.get(self.oids[state.parent])

    def read(self, connection):
        numbers = {oid: number for number, oid in self.oids.items()}
        found = {}
        for number, oid in self.oids.items():
            folder = connection.get(oid)
            parent = None if folder.__parent__ is None else numbers[folder.__parent__._p_oid]
            found[number] = State(
                folder.version, parent, {key: numbers[each._p_oid] for key, each in folder.items()}
            )
        return found

    def choose_path(self):
        keys, numbers = [], [SITE]
        for _ in range(self.rng.randint(1, 3)):
            if children := sorted(key for key in self.model[numbers[-1]].items if key.startswith("child")):
                keys.append(self.rng.choice(children))
                numbers.append(self.model[numbers[-1]].items[keys[-1]])
        return keys, numbers


def predict(site, then, keys, numbers, shared):
    """Return the expected model after a revert, and the shared folders that are listed."""
    now, (*ancestors, target) = site.model, numbers
    if any(key not in now[holder].items for key, holder in zip(keys[:-1], ancestors, strict=False)):
        return None, None  # the parent was deleted
    subtree = reachable(then, [target], ancestors)
    outside = {SITE} | (site.members - subtree)
    while True:
        outside = reachable(now, outside, [target])
        parents = {now[each].parent for each in outside} - subtree - outside - {None}
        if not parents:
            break
        outside |= parents
    listed = {each for each in subtree & outside if now[each] != then[each]}
    if listed and shared is None:
        return None, listed
    expected = deepcopy(now)
    for each in reachable(then, [target], {*ancestors, *outside}) if shared == "skip" else subtree:
        expected[each] = then[each]
    expected[ancestors[-1]].items[keys[-1]] = target
    return expected, listed


def check_random_graph(rng, db_address):
    with open_database(db_address) as db:
        with db.transaction() as connection:
            site = Site(rng, connection)
            for kinds in [["add"]] * 10 + [["add", "link", "link"]] * rng.randint(0, 10):
                site.change(connection, kinds)
        then, tid = deepcopy(site.model), db.storage.lastTransaction()
        keys, numbers = site.choose_path()
        with db.transaction() as connection:
            for _ in range(rng.randint(1, 20)):
                site.change(connection, ["edit", "edit", "edit", "add", "link", "delete"])
        shared = rng.choice([None, "include", "skip"])
        expected, listed = predict(site, then, keys, numbers, shared)
        command = ["revert", ".".join(["site", *keys]), "--at", tid.hex(), "--cluster", db_address, "--json"]
        command += ["--shared", shared] if shared else []
    for is_dry_run in (True, False):
        done = CliRunner().invoke(app, command + ["--dry-run"] * is_dry_run, catch_exceptions=False)
        assert done.exit_code == (1 if expected is None else 0), done.output
        if listed is not None:
            found = {int(each["oid"], 16).to_bytes(8) for each in json.loads(done.stdout)["shared"]}
            assert found == {site.oids[each] for each in listed}
        with open_database(db_address) as db, db.transaction() as connection:
            assert site.read(connection) == (site.model if is_dry_run or expected is None else expected)
            assert connection.root["all"].check() == []
            assert connection.root["all"].member_ids() == {site.oids[each] for each in site.members}


@pytest.mark.parametrize("graphs", [20, pytest.param(300, marks=pytest.mark.thorough)])
def test_revert_changes_exactly_what_the_model_predicts(rng, tmp_path, graphs):
    for number in range(graphs):
        check_random_graph(rng, f"embedded:{tmp_path}/{number}")
