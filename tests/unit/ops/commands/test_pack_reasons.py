"""Each way to pack, in each state of a cluster: whether garbage stays, and the reason that is reported."""

import json
import logging
from contextlib import closing
from pathlib import Path

import pytest
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.proto.kept_garbage import REASONS, KeepReason
from raftstorage.proto.tids import Z64

from tests.support.commits import commit
from tests.support.offloading import run

pytestmark = pytest.mark.integration
ITEMS = 20


def add_garbage(location):
    """Delete a folder whose items refer to it, and return its oid."""
    with closing(ZODB.DB(ClientStorage(location))) as db:
        with db.transaction() as connection:
            folder = connection.root()["old"] = PersistentMapping()
            folder.update({number: PersistentMapping(parent=folder) for number in range(ITEMS)})
        with db.transaction() as connection:
            del connection.root()["old"]
    return folder._p_oid


def exists(location, oid):
    with closing(ClientStorage(location)) as storage:
        return any(record.oid == oid for transaction in storage.iterator() for record in transaction)


def link_two_databases(addresses):
    """Let one named database refer to the first oid of another."""
    run("database", "create", "main", "files", "--cluster", addresses)
    linked = {}
    for name in ("main", "files"):
        ZODB.DB(ClientStorage(f"{addresses}/{name}"), databases=linked, database_name=name)
    with linked["main"].transaction() as main:
        site = main.root()["site"] = PersistentMapping()
        main.add(site)
        main.get_connection("files").root()["parent"] = site
    for db in linked.values():
        db.close()


def make_unreadable(addresses):
    with closing(ClientStorage(addresses)) as storage:
        commit(storage, {Z64: (storage.load(Z64)[1], b".e encrypted")})


STATES = {
    "alone": lambda addresses: None,
    "marked": lambda addresses: run("keep-garbage", "--cluster", addresses),
    "shared": link_two_databases,
    "unreadable": make_unreadable,
}


@pytest.mark.parametrize(
    ("state", "option", "code"),
    [
        ("alone", "--timeout=30", ""),
        ("alone", "--no-collect", "not-requested"),
        ("marked", "--timeout=30", "mark"),
        ("marked", "--collect-in=1", "mark"),
        ("marked", "--collect", ""),
        ("shared", "--timeout=30", "other-databases"),
        ("shared", "--scheduled", "not-chosen"),
        ("shared", "--collect-in=1", ""),
        ("unreadable", "--timeout=30", "unreadable"),
    ],
)
def test_the_command_and_its_dry_run_give_the_same_reason(nodes, state, option, code):
    oid = add_garbage(nodes.addresses)
    STATES[state](nodes.addresses)
    command, status = ["pack", "--days=0", option, "--cluster", nodes.addresses], 3 * (state == "unreadable")
    if code not in ("", "not-requested", "unreadable"):
        assert REASONS[code].value in run(*command, "--dry-run")
    for more in (["--dry-run"], []):
        result = json.loads(run(*command, *more, "--json", status=status))
        assert (result["databases"]["1"] if "databases" in result else result)["kept_reason"] == code
    assert exists(nodes.addresses, oid) == bool(code)


def test_a_pack_counts_the_objects_that_stay_for_other_databases(nodes, caplog):
    oid = add_garbage(nodes.addresses)
    link_two_databases(nodes.addresses)
    with closing(ZODB.DB(ClientStorage(nodes.addresses))) as db:
        db.pack()
    (warning,) = [each for each in caplog.records if each.levelno == logging.WARNING and "pack" in each.name]
    assert f"{ITEMS + 1} objects" in warning.getMessage()
    assert "even if another database uses them" in warning.getMessage()
    assert exists(nodes.addresses, oid)
    assert not nodes.call(lambda: nodes.nodes[1]._storage.services[0].pack_state().problem)
    run("database", "drop", "files", "--yes", "--force", "--cluster", nodes.addresses)
    nodes.stop(1)
    nodes.start(1)
    kept = json.loads(run("erase", nodes.addresses, "--json"))["kept_garbage"]
    assert kept == [{"database": "1", "reason": "foreign-references"}]


def test_the_manual_has_a_row_for_each_reason():
    page = (Path(__file__).parents[4] / "docs/operations/packing.md").read_text()
    assert [reason for reason in KeepReason if f"| `{reason.code}`" not in page] == []
