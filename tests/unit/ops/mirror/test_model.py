"""After random commits, undos, deletions, packs, failovers and kills, every mirror equals a model.

On the way, PostgreSQL's standby falls behind, and is then promoted.
The model keeps plain dicts per transaction. It reads no record, and collects its own garbage.
"""

from __future__ import annotations

import json
import time
from contextlib import closing, suppress
from typing import NamedTuple

import pytest
import transaction
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.ops.cli import app
from raftstorage.ops.mirror import target as target_module
from raftstorage.ops.mirror import writer
from raftstorage.ops.mirror.target import Target
from typer.testing import CliRunner
from ZODB.blob import Blob

from tests.support.commits import commit
from tests.support.mirrors import query, update_mirror

pytestmark = [pytest.mark.integration, pytest.mark.nodes(3)]

ROOT = "0" * 16


class Item(NamedTuple):
    tid: str
    value: int | None = None
    children: frozenset[str] = frozenset()
    blob_size: int | None = None


class Killed(BaseException):
    """A mock of `kill -9`: the run ends between two statements, and its connection closes."""


def find_reachable(items):
    found, left = set(), [ROOT]
    while left:
        if (oid := left.pop()) in items and oid not in found:
            found.add(oid)
            left += items[oid].children
    return found


class Site:
    """Changes a database and its model together."""

    def __init__(self, nodes, rng, tmp_path):
        self.nodes, self.rng = nodes, rng
        self.storage = ClientStorage(nodes.addresses, blob_dir=str(tmp_path / "blobs"))
        self.db = ZODB.DB(self.storage)
        self.connection = self.db.open(transaction.TransactionManager())
        self.states, self.users, self.collected, self.undoable = {}, {}, set(), None
        self._record(lambda tid: {ROOT: Item(tid)}, "")

    def _record(self, build, user):
        tid = self.storage.lastTransaction().hex()
        self.items = self.states[tid] = build(tid)
        self.users[tid] = user
        self.is_pack_last = False

    def _get(self, oid):
        return self.connection.get(bytes.fromhex(oid))

    def edit(self):
        rng, manager = self.rng, self.connection.transaction_manager
        manager.begin().user = user = rng.choice(["ann", "bob'; --"])
        before, changed = self.items, {}
        live = sorted(find_reachable(before))
        for _ in range(rng.randint(1, 8)):
            oid = rng.choice([each for each in live if before[each].blob_size is None])
            item, parent = changed.get(oid, before[oid]), self._get(oid)
            children, kind = set(item.children), rng.random()
            if kind < 0.5:
                size = rng.choice([None, None, None, 0, 70])
                new = PersistentMapping() if size is None else Blob(b"x" * size)
                self.connection.add(new)
                changed[new._p_oid.hex()] = Item("", blob_size=size)
                parent[new._p_oid.hex()] = new
                children.add(new._p_oid.hex())
            elif kind < 0.65:
                children.add(other := rng.choice(live))
                parent[other] = self._get(other)
            elif children:
                children.remove(other := rng.choice(sorted(children)))
                del parent[other]
            parent["value"] = value = rng.randrange(1000)
            changed[oid] = Item("", value, frozenset(children))
        manager.commit()
        self._record(lambda tid: before | {oid: each._replace(tid=tid) for oid, each in changed.items()}, user)
        self.undoable = before, changed

    def undo(self):
        if self.undoable:
            (before, changed), manager = self.undoable, self.connection.transaction_manager
            self.db.undo(self.db.undoLog(0, 1)[0]["id"], manager.begin())
            manager.commit()
            self._record(
                lambda tid: before | {oid: before[oid]._replace(tid=tid) for oid in changed if oid in before}, ""
            )
            self.undoable = None

    def delete(self):
        if garbage := sorted(self.items.keys() - find_reachable(self.items)):
            oid = self.rng.choice(garbage)
            commit(self.storage, {bytes.fromhex(oid): (bytes.fromhex(self.items[oid].tid), None)})
            self._record(lambda _: {key: each for key, each in self.items.items() if key != oid}, "")
            self.undoable = None

    def pack(self):
        self.storage.pack(time.time() + 1, gc=True)
        live = find_reachable(self.items)
        self.collected |= self.items.keys() - live
        self.items = {oid: self.items[oid] for oid in live}
        self.undoable, self.is_pack_last = None, True

    def fail_over(self):
        self.nodes.stop(leader := self.nodes.wait_for_leader())
        self.nodes.start(leader)
        self.nodes.wait_for_leader()


def check(site, target, *, is_current):
    """Compare the mirror with the model at the transaction that the mirror names."""
    ((tid,),) = query(target, "SELECT tid FROM mirror")
    rows = query(target, "SELECT oid, tid, CAST(state AS TEXT), blob_size, error FROM objects")
    if tid is None:
        assert not rows and not is_current
        return
    references = query(target, "SELECT source, target FROM refs")
    assert {source for source, _ in references} <= {row[0] for row in rows}
    found = {}
    for oid, serial, state, blob_size, error in rows:
        assert error is None
        data = (json.loads(state) or {}).get("data", {})
        children = frozenset(child for source, child in references if source == oid)
        assert children == {value["@ref"][0] for key, value in data.items() if key != "value"}
        found[oid] = Item(serial, data.get("value"), children, blob_size)
    expected = site.states[tid]
    assert {oid for (oid,) in query(target, "SELECT oid FROM reachable")} == find_reachable(expected)
    assert found == {oid: each for oid, each in expected.items() if oid in found or oid not in site.collected}
    users = dict(query(target, "SELECT tid, user_name FROM transactions"))
    assert users.items() <= site.users.items()
    unpacked = site.storage.lastPack().hex()
    assert {each for each in site.users if unpacked < each <= tid} <= users.keys()
    if is_current:
        assert (tid, found) == (max(site.states), site.items)


@pytest.mark.parametrize("steps", [60, pytest.param(500, marks=pytest.mark.thorough)])
def test_mirrors_equal_the_model(steps, nodes, rng, tmp_path, replicated_postgresql, monkeypatch):
    monkeypatch.setattr(writer, "MAX_BATCH_ITEMS", 7)
    monkeypatch.setattr(target_module, "MAX_BATCH_OIDS", 3)
    backup = str(tmp_path / "backup")
    mirrors = [
        (nodes.addresses, str(tmp_path / "cluster.sqlite")),
        (nodes.addresses, replicated_postgresql.url),
        (f"backup:{backup}", str(tmp_path / "backup.sqlite")),
    ]
    site = Site(nodes, rng, tmp_path)

    def back_up():
        result = CliRunner().invoke(app, ["backup", backup, "--cluster", nodes.addresses])
        assert result.exit_code == 0, result.output

    def pack():
        back_up()  # the pack would wait for the backup
        site.pack()

    def run(source, target, kill_after=-1):
        if source.startswith("backup:"):
            if site.is_pack_last:
                site.edit()  # a backup saves a pack only with the next transaction
            back_up()
        write = Target._write

        def write_until_killed(*arguments):
            nonlocal kill_after
            if (kill_after := kill_after - 1) == 0:
                check(site, target, is_current=False)  # beside the open transaction
                raise Killed
            write(*arguments)

        with monkeypatch.context() as patch, suppress(Killed):
            patch.setattr(Target, "_write", write_until_killed)
            update_mirror(source, target)
        check(site, target, is_current=kill_after != 0)

    def promote():
        site.edit()
        run(*mirrors[1])
        replicated_postgresql.kill_primary()
        replicated_postgresql.promote_standby()
        assert query(replicated_postgresql.url, "SELECT tid FROM mirror") != [(max(site.states),)]
        check(site, replicated_postgresql.url, is_current=False)

    actions = {
        site.edit: 10,
        site.undo: 2,
        site.delete: 2,
        pack: 1.5,
        site.fail_over: 0.4,
        lambda: run(*rng.choice(mirrors)): 4,
        lambda: run(*rng.choice(mirrors), kill_after=rng.randint(1, 40)): 5,
    }
    with closing(site.db):
        for each in mirrors:
            run(*each)
        chosen = rng.choices(list(actions), list(actions.values()), k=steps)
        chosen.insert(steps // 3, replicated_postgresql.detach_standby)
        chosen.insert(2 * steps // 3, promote)
        for action in chosen:
            action()
        for finish in (site.fail_over, pack):
            finish()
            for each in mirrors:
                run(*each)
