"""`log` and `show TID` against a model, and the manual's repair script.

The oracle is a plain dictionary of all values, which is copied after each transaction, and a list of the metadata.
"""

from __future__ import annotations

import json
import random
import runpy
import sys
from collections import Counter, defaultdict
from contextlib import closing
from decimal import Decimal

import pytest
import ZODB
from BTrees.OOBTree import OOBTree
from persistent import Persistent
from raftstorage.client import ClientStorage
from raftstorage.ops.browser import changes
from raftstorage.ops.cli import app
from raftstorage.ops.inspection import log
from typer.testing import CliRunner
from ZODB.blob import Blob

from tests.support.manual import read_blocks

pytestmark = pytest.mark.integration

VALUES = [1, 191, -2.5, None, "", "None", "\x1b[2J\n<b>", b"\xff", Decimal("1.50")]
TEXTS = ["", "ann", "anna", "Ann", "/reprice\n now", "/order", "żółw", "\x1b[2J", ".*"]


class Product(Persistent):
    pass


class SmallTree(OOBTree):
    max_leaf_size = max_internal_size = 3


@pytest.fixture
def db(nodes, tmp_path):
    with closing(ZODB.DB(ClientStorage(nodes.addresses, blob_dir=tmp_path / "blobs"))) as db:
        yield db


@pytest.fixture
def run(nodes):
    def run_command(*words):
        done = CliRunner().invoke(app, [*map(str, words), "--cluster", nodes.addresses], catch_exceptions=False)
        assert done.exit_code == 0, done.output
        assert done.stdout.replace("\n", "").isprintable()
        return done.stdout

    return run_command


def change_at_random(rng, root, model):
    """Make the same changes to the database and the model, whose keys are an owner and a path.

    Returns the paths that were deleted from the tree.
    """
    deleted = set()
    for _ in range(rng.randrange(4)):
        product, name = rng.choice(root.products), rng.choice(["price", "stock"])
        if hasattr(product, name) and rng.random() < 0.3:
            delattr(product, name)
            del model[product._p_oid.hex(), f".{name}"]
        else:
            setattr(product, name, value := rng.choice(VALUES))
            model[product._p_oid.hex(), f".{name}"] = repr(value)
    for _ in range(rng.randrange(1, 4)):
        first, removes = rng.randrange(60), rng.random() < 0.4
        for key in range(first, first + rng.choice([1, 1, 5, 30])):
            if removes:
                root.tree.pop(key, None)
                model.pop(("tree", f"[{key}]"), None)
                deleted.add(f"[{key}]")
            else:
                root.tree[key] = value = rng.choice(VALUES)
                model["tree", f"[{key}]"] = repr(value)
    if rng.random() < 0.15:
        root.tree.clear()
        for key in [each for each in model if each[0] == "tree"]:
            del model[key]
    return deleted


@pytest.mark.parametrize("max_nodes", [changes.MAX_COUNTED_LEAVES, 4])
def test_show_lists_exactly_the_changed_values(db, run, seed, max_nodes, monkeypatch):
    monkeypatch.setattr(changes, "MAX_COUNTED_LEAVES", max_nodes)
    rng, model, expected = random.Random(seed), {}, {}
    with db.transaction() as connection:
        connection.root.products, connection.root.tree = [Product() for _ in range(3)], SmallTree()
    for _ in range(40):
        before, last = dict(model), db.lastTransaction()
        with db.transaction() as connection:
            deleted = change_at_random(rng, connection.root, model)
        if db.lastTransaction() != last:
            pairs = {key: (before.get(key), model.get(key)) for key in before | model}
            expected[db.lastTransaction().hex()] = pairs, deleted
    for tid, (pairs, deleted) in expected.items():
        found = defaultdict(list)
        records = json.loads(run("show", tid, "--json"))["records"]
        if max_nodes == 4 and any(each.get("note") == changes.UNLISTED_NODES for each in records):
            continue
        for record in records:
            owner = record["oid"] if record["class"].endswith("Product") else "tree"
            for change in record.get("changes", []):
                found[owner, change["path"]].append((change["old"], change["new"]))
        assert found.keys() <= pairs.keys()
        for key, (old, new) in pairs.items():
            is_reinserted = key[1] in deleted and Counter(found[key]) == {(old, None): 1, (None, new): 1}
            assert is_reinserted or found[key] == ([] if old == new else [(old, new)]), (tid, key)
        run("show", tid)


def test_show_marks_what_is_cut_or_packed(db, run):
    for text in ("a" * 500 + "old\x1b", "a" * 500 + "new\x1b"):
        with db.transaction() as connection:
            connection.root()["text"] = text
    tid = db.lastTransaction().hex()
    assert f"['text'] '…{'a' * 30}old\\x1b' → '…{'a' * 30}new\\x1b'" in run("show", tid)
    db.pack()
    assert "changes are unknown" in run("show", tid) and "['text']" not in run("show", tid)


def test_show_compares_a_bounded_part_of_a_large_transaction_and_says_so(db, run, monkeypatch):
    with db.transaction() as connection:
        connection.root.tree = SmallTree({key: Product() for key in range(20)})
    with db.transaction() as connection:
        tree = connection.root.tree
        tree[-1] = tree[-2] = tree[-3] = None  # moves keys to other leaves
        for key in range(20):
            tree[key].price = 1
    tid = db.lastTransaction().hex()
    assert "note" not in json.loads(run("show", tid, "--json"))
    monkeypatch.setattr(changes, "MAX_COMPARED_RECORDS", 10)
    records = json.loads(run("show", tid, "--json"))["records"]
    compared = [each for each in records if "changes" in each]
    assert compared and compared == [each for each in records[:10] if each["class"].endswith("Product")]
    assert len(records) > 20 and "only the first 10 objects" in run("show", tid)


def test_log_lists_exactly_the_matching_transactions(db, run, seed, monkeypatch):
    monkeypatch.setattr(log, "PAGE_SIZE", 7)
    rng, history = random.Random(seed), []
    for number in range(40):
        user, description = rng.choice(TEXTS), rng.choice(TEXTS)
        with db.transaction() as connection:
            connection.root.number = number
            transaction = connection.transaction_manager.get()
            transaction.user, transaction.description = user, description
        history.insert(0, (db.lastTransaction().hex(), user, description))
    for _ in range(25):
        user, description = (rng.choice(["", rng.choice(TEXTS)[rng.randrange(2) :]]) for _ in range(2))
        since, until = sorted(each[0] for each in rng.sample(history, 2))
        limit, by_oid = rng.choice([0, 1, 3]), rng.choice([[], ["--oid", "0"]])
        options = "--user", user, "--description", description, "--since", since, "--until", until
        matching = [
            tid for tid, by, text in history if since <= tid <= until and user in by and description in text
        ]
        assert [line[:16] for line in run("log", *options, *by_oid, "-n", limit).splitlines()] == matching[
            : limit or None
        ]


@pytest.mark.filterwarnings("error")
def test_the_manuals_script_repairs_one_attribute_and_keeps_later_changes(db, run, nodes, tmp_path, monkeypatch):
    def change(note, **values):
        with db.transaction(note) as connection:
            root = connection.root()
            if not hasattr(root, "image"):
                root.image = Blob()
            with root.image.open("w") as file:
                file.write(note.encode())
            for key, value in values.items():
                product, name = key.split("_")
                setattr(root.setdefault(product, Product()), name, value)

    change("set up", a_price=191, a_stock=9, b_price=20, c_price=30, d_price=40)
    change("POST /reprice", a_price=1, b_price=1, c_price=1, new_price=1)
    change("POST /order", a_stock=8)
    change("POST /reprice", b_price=0, d_stock=5)
    change("POST /edit", c_price=33, d_price=44)
    tids = [line[:16] for line in run("log", "--description", "/reprice").splitlines()]
    assert "    .price 191 → 1\n" in run("show", tids[-1])

    (script,) = read_blocks("operations/restore.md", "Repair one attribute", "python")
    (tmp_path / "repair.py").write_text(script, "utf-8")
    monkeypatch.setattr(sys, "argv", ["repair.py", nodes.addresses, "price", *tids])
    for _ in range(2):
        runpy.run_path(tmp_path / "repair.py")
        with db.transaction() as connection:
            assert {key: each.__getstate__() for key, each in connection.root().items()} == {
                "a": {"price": 191, "stock": 8},
                "b": {"price": 20},
                "c": {"price": 33},
                "d": {"price": 44, "stock": 5},
                "new": {"price": 1},
            }
    db.pack()
    with pytest.raises(AssertionError, match="pack"):
        runpy.run_path(tmp_path / "repair.py")
