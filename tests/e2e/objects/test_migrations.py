"""A migration runs on three nodes during other writes, a failover, and a second run of the same migration."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

from BTrees.IOBTree import IOBTree
from persistent import Persistent
from raftstorage.client import Connection, Steps, StepState, migrate
from raftstorage.client import open as open_database

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster

MANY = 3000


class Car(Persistent):
    def __init__(self, price: int) -> None:
        self.price = price


def test_each_object_is_migrated_once_despite_a_failover(cluster: LocalCluster) -> None:
    steps = Steps()

    @steps.each(1, Car)
    def in_cents(car: Car) -> None:
        car.price *= 100

    def fill(connection: Connection) -> None:
        connection.root["cars"] = IOBTree({n: Car(n) for n in range(MANY)})
        connection.root["sold"] = IOBTree()

    db_address = f"raftstorage://{cluster.addresses}"
    stop, killed = threading.Event(), threading.Event()
    results: list[list[StepState]] = []

    def sell() -> None:
        with open_database(db_address) as db:
            for n in range(0, MANY, 7):

                def sell_one(connection: Connection, n: int = n) -> None:
                    connection.root["sold"][n] = connection.root["cars"][n]
                    connection.root["cars"][n].sold = True  # type: ignore[attr-defined]

                db.run(sell_one, timeout=60)
                if stop.is_set() and killed.is_set():
                    break

    def on_progress(state: StepState) -> None:
        if state.objects > MANY // 3 and not killed.is_set():
            killed.set()
            cluster.kill(cluster.leader(timeout=30))
            others[1].start()

    def also() -> None:
        with open_database(db_address) as db:
            results.append(migrate(db, steps))

    others = [threading.Thread(target=sell), threading.Thread(target=also)]
    with open_database(db_address) as db:
        db.run(fill)
        others[0].start()
        results.append(migrate(db, steps, progress=on_progress))
        stop.set()
        for each in others:
            each.join()
        assert killed.is_set()
        with db.transaction() as connection:
            assert [car.price for car in connection.root["cars"].values()] == [100 * n for n in range(MANY)]
            assert all(car.sold for car in connection.root["sold"].values())
        assert {state.objects for result in results for state in result} == {MANY}
