"""`raftstorage clients` lists clients, and terminates a client that blocks others."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import pytest
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.ops.cli import app
from typer.testing import CliRunner
from ZODB.Connection import TransactionMetaData
from ZODB.POSException import ConflictError
from ZODB.utils import u64

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster


def run(*args: str) -> str:
    result = CliRunner().invoke(app, args)
    assert result.exit_code == 0, result.output
    return result.output


def ports(client: dict[str, Any]) -> set[str]:
    return {session["address"] for session in client["sessions"]}


def test_operator_terminates_a_client_that_hangs_between_vote_and_finish(
    cluster: LocalCluster, open_storage: Callable[..., Any]
) -> None:
    db = ZODB.DB(open_storage(cluster.addresses, name="patient"))
    with db.transaction() as connection:
        connection.root()["one"] = one = PersistentMapping()
    oid, serial = one._p_oid, one._p_serial
    hung = open_storage(cluster.addresses, name="[red]hung\x1b[2J\n<b>")
    data, _ = hung.load(oid)
    held = TransactionMetaData(user="ada")

    def begin(transaction: TransactionMetaData, base: bytes) -> None:
        hung.tpc_begin(transaction)
        hung.store(oid, base, data, "", transaction)
        hung.tpc_vote(transaction)

    begin(held, serial)

    def change() -> None:
        with db.transaction() as connection:
            connection.root()["one"]["changed"] = True

    waits = threading.Thread(target=change)
    waits.start()
    where = ["--cluster", cluster.addresses]
    found: dict[str, Any] = {}
    while not any(each["waits"] for each in found.values()):
        found = {each["name"]: each for each in json.loads(run("clients", "--json", *where))["clients"]}
    (hold,) = found["[red]hung[2J<b>"]["holds"]
    assert (hold["oid"], hold["class"], hold["user"], hold["waiting"]) == (
        oid.hex(),
        "persistent.mapping.PersistentMapping",
        "ada",
        1,
    )
    (wait,) = found["patient"]["waits"]
    name = found["[red]hung[2J<b>"]["id"]
    assert (wait["oid"], wait["holder"]) == (oid.hex(), name)
    assert len(found["patient"]["sessions"]) == len(cluster)
    shown = run("clients", *where)
    assert 'client "[red]hung[2J<b>" (' in shown and f"holds object {u64(oid):#x} (persistent.mapping." in shown

    ended = run("clients", "end", name[:8], *where)
    assert "1 voted transaction, which may still commit" in ended and "aborted" not in ended
    waits.join(20)
    assert not waits.is_alive()
    before, after = ports(found["[red]hung[2J<b>"]), set()
    while len(after) < len(cluster):  # the client reconnects automatically
        clients = json.loads(run("clients", "--json", *where))["clients"]
        after = {port for each in clients if each["id"] == name for port in ports(each)} - before
    with pytest.raises(ConflictError, match="an operator ended the client's session"):
        hung.tpc_finish(held)
    hung.tpc_abort(held)
    again = TransactionMetaData()
    hung.sync()
    begin(again, hung.load(oid)[1])
    tid = hung.tpc_finish(again)
    assert next(each["tid"] for each in hung.history(oid, size=5)) == tid
    assert len(hung.history(oid, size=5)) == 3
