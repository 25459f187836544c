"""Tests of the asyncio API, on an embedded database."""

from __future__ import annotations

import asyncio
import gc
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from contextvars import ContextVar
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import transaction
from BTrees.OOBTree import OOBTree
from persistent.mapping import PersistentMapping
from raftstorage.client import AsyncDatabase, ConflictError, NotLoaded, StorageBusy, open_async
from raftstorage.client import open as open_database
from transaction.interfaces import NoTransaction
from ZODB.MappingStorage import MappingStorage
from ZODB.POSException import ConnectionStateError

from tests.unit.client.objects.sample_classes import Car


def in_loop(work: Callable[[AsyncDatabase], Awaitable[object]], **options: Any) -> None:
    async def main() -> None:
        async with await open_async(MappingStorage(), strict=True, **options) as db:
            async with db.transaction("some cars") as connection:
                cars = connection.root["cars"] = OOBTree()
                for number in range(100):  # more items than fit in one BTree bucket
                    cars[f"car {number}"] = Car(str(number), driver=Car("driver", dog=Car("dog")))
            await work(db)

    asyncio.run(main())


def test_blocking_load_is_rejected_and_names_the_object() -> None:
    async def work(db: AsyncDatabase) -> None:
        async with db.transaction() as connection:
            with pytest.raises(NotLoaded, match=r"OOBTree 0x01, root\['cars'\], is not .*load\(\"cars\"\)` first"):
                connection.root["cars"]["car 1"]
            assert len(await connection.load("cars.*.driver")) == 100
            cars = connection.root["cars"]
            assert cars["car 1"].driver.name == "driver"
            with pytest.raises(NotLoaded, match=r"Car 0x.*root\['cars'\]\['car 7'\].driver.dog.*car 7.driver.dog"):
                cars["car 7"].driver.dog.name  # noqa: B018
            (dog,) = await connection.load("cars.car 7.driver.dog")
            assert dog is cars["car 7"].driver.dog
            assert dog.name == "dog"
            dog.name = "cat"
            assert await connection.load("cars.nobody.driver") == []
            assert await connection.call(
                lambda each: sum(len(car.driver.dog.name) for car in each.root.cars.values())
            )
            with pytest.raises(ValueError, match="must not be negative, and cannot be combined with a path"):
                await connection.load("cars", depth=1)
        with pytest.raises(ConnectionStateError, match="its transaction has ended"):
            connection.root  # noqa: B018
        async with db.transaction() as connection:
            (car,) = await connection.load("cars.car 7")
            assert await connection.load(car, depth=2) == [car]
            assert car.driver.dog.name == "cat"

    in_loop(work)


def test_conflicts_aborts_and_cancellation() -> None:
    async def work(db: AsyncDatabase) -> None:
        seen: list[str] = []

        async def rename(connection: Any) -> None:
            (car,) = await connection.load("cars.car 1")
            seen.append(car.name)
            if len(seen) == 1:
                async with db.transaction() as other:
                    (same,) = await other.load("cars.car 1")
                    same.name = "other's"
            car.name += "!"

        await db.run(rename)
        assert seen == ["1", "other's"]
        with pytest.raises(ConflictError):
            seen.clear()
            await db.run(rename, tries=1)

        begun = asyncio.Event()

        async def waits() -> None:
            async with db.transaction() as connection:
                connection.root["left"] = PersistentMapping()
                begun.set()
                await asyncio.Event().wait()

        task = asyncio.create_task(waits())
        await begun.wait()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        async with db.transaction() as connection:
            assert "left" not in connection.root
        # more than the limit of concurrent transactions
        tasks = [asyncio.create_task(add(db, f"new {number}")) for number in range(20)]
        await asyncio.gather(*tasks)
        async with db.transaction() as connection:
            assert len(connection.root) == 21

    async def add(db: AsyncDatabase, name: str) -> None:
        async def put(connection: Any) -> None:
            connection.root[name] = Car(name)

        await db.run(put, tries=100)

    in_loop(work, transactions=3)


@pytest.mark.integration
def test_other_threads_load_normally(tmp_path: Path) -> None:
    """Using a connection in an event loop does not affect its later use, or other uses of the same database."""
    with open_database(f"embedded:{tmp_path / 'data'}") as db:

        async def main() -> None:
            both = AsyncDatabase(db)
            async with both.transaction() as connection:
                connection.root["car"] = Car("one", driver=Car("two"))

        asyncio.run(main())
        with db.transaction() as connection:
            connection.cache.minimize()
            assert connection.root.car.driver.name == "two"


def test_objects_of_another_database_do_not_block_either() -> None:
    async def main() -> None:
        databases: dict[str, Any] = {}
        for name in ("cars", "people"):
            databases[name] = open_database(MappingStorage(), database_name=name, databases=databases)
        with databases["cars"].transaction() as connection:
            people = connection.get_connection("people")
            people.root["ada"] = ada = Car("ada", friend=Car("bob"))
            people.add(ada)
            connection.root["car"] = Car("car", driver=ada)
        async with AsyncDatabase(databases["cars"], strict=True) as db, db.transaction() as connection:
            (car,) = await connection.load("car")
            with pytest.raises(NotLoaded, match="Car 0x01 is not loaded"):
                car.driver.name  # noqa: B018
            (ada,) = await connection.load("car.driver")
            assert ada.name == "ada"
        databases["people"].close()

    asyncio.run(main())


def test_call_runs_a_whole_transaction_in_a_thread() -> None:
    request: ContextVar[str] = ContextVar("request", default="")

    async def work(db: AsyncDatabase) -> None:
        tries: list[str] = []

        def rename(connection: Any) -> str:
            car = connection.root.cars["car 1"]
            tries.append(request.get())
            if len(tries) == 1:
                with db.database.transaction() as other:
                    other.root.cars["car 1"].name = "other's"
            car.name += "!"
            name: str = car.name
            return name

        request.set("number 5")
        assert await db.call(rename) == "other's!"
        assert tries == ["number 5"] * 2
        with pytest.raises(ConflictError):
            tries.clear()
            await db.call(rename, tries=1)
        for call in (db.call, in_transaction(db)):
            with pytest.raises(RuntimeError, match="StopIteration"):
                await asyncio.wait_for(call(lambda _: next(iter(()))), 20)
            with pytest.raises(TypeError, match="Use `run` for an async function"):
                await call(lambda _: asyncio.sleep(0))
            car = await call(lambda connection: connection.root.cars["car 7"])
            assert car.name == "7"
            assert [each.name for each in await call(lambda each: each.root.cars.values("car 7", "car 8"))] == [
                "7", *(str(number) for number in range(70, 80)), "8"
            ]  # fmt: skip
            ((key, car),) = await call(lambda connection: connection.root.cars.items("car 7", "car 7"))
            assert (key, car.name) == ("car 7", "7")
            assert await call(lambda _: request.get()) == "number 5"

        car = await db.call(lambda connection: connection.root.cars["car 7"])
        await db.call(lambda connection: setattr(connection.root.cars["car 7"], "name", "new"))
        assert car.name == "7"  # a returned object does not change while the caller holds it
        with pytest.raises(ConnectionStateError, match="kept from a transaction that has ended"):
            car.name = "lost"
        with pytest.raises(ConnectionStateError, match="kept from a transaction that has ended"):
            car.driver.name  # noqa: B018

    in_loop(work)


def in_transaction(db: AsyncDatabase) -> Callable[..., Awaitable[Any]]:
    async def call(function: Callable[[Any], Any]) -> Any:
        connection = await stack.enter_async_context(db.transaction())
        return await connection.call(function)

    stack = AsyncExitStack()
    return call


@dataclass
class Page:
    cars: list[Car]


def test_objects_returned_by_call_are_loaded_in_any_container() -> None:
    def some(connection: Any) -> list[Car]:
        return list(connection.root.cars.values("car 20", "car 22"))

    async def work(db: AsyncDatabase) -> None:
        for collect in (iter, reversed, enumerate, lambda cars: islice(cars, 3), deque, dict.fromkeys, Page):
            async with db.transaction():  # in strict mode, nothing is loaded at this point
                pass
            found: Any = await db.call(lambda connection, collect=collect: collect(some(connection)))
            found = found.cars if isinstance(found, Page) else found
            cars = [each[1] if isinstance(each, tuple) else each for each in found]
            assert sorted(each.name for each in cars) == ["20", "21", "22"]

        async def later(_: object) -> AsyncIterator[int]:
            yield 1

        with pytest.raises(TypeError, match="Use `run` for an async function"):
            await db.call(later)

    in_loop(work)


def test_cancelled_call_commits_nothing() -> None:
    async def work(db: AsyncDatabase) -> None:
        logged: list[str] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context["message"]))
        begun, resume = threading.Event(), threading.Event()

        def fail(connection: Any) -> None:
            begun.set()
            resume.wait(20)
            raise LookupError

        def change(connection: Any) -> None:
            connection.root["left"] = 1
            begun.set()
            resume.wait(20)

        async def within(function: Callable[[Any], None]) -> None:
            async with db.transaction() as connection:
                await connection.call(function)

        for call in (db.call, within):
            for function in (fail, change):
                begun.clear()
                resume.clear()
                task = asyncio.create_task(call(function))
                await asyncio.to_thread(begun.wait, 20)
                task.cancel()
                await asyncio.sleep(0)
                resume.set()
                with pytest.raises(asyncio.CancelledError):
                    await task
                del task
                gc.collect()
        assert not await db.call(lambda connection: "left" in connection.root)
        assert not logged

    in_loop(work, transactions=1)


def test_successful_commit_is_reported_despite_cancellation() -> None:
    """The timeout or cancellation arrives while the commit is running."""

    class Slow(MappingStorage):
        def tpc_finish(self, *arguments: Any) -> Any:
            committing.set()
            time.sleep(0.05)
            return super().tpc_finish(*arguments)

    async def main() -> None:
        async with await open_async(Slow()) as db:

            async def store(name: str) -> None:
                if name == "call":
                    await db.call(lambda connection: connection.root().update({name: 1}))
                else:
                    async with db.transaction() as connection:
                        connection.root[name] = 1

            for name in ("call", "block"):
                committing.clear()
                async with asyncio.timeout(None) as limit:
                    task = asyncio.get_running_loop().run_in_executor(None, committing.wait, 20)
                    task.add_done_callback(lambda _, limit=limit: limit.reschedule(0))
                    await store(name)
                await asyncio.sleep(0)  # no cancellation is pending any more

                async def store_and_continue(name: str) -> None:
                    await store(name)
                    done.append(name)
                    await asyncio.sleep(60)

                committing.clear()
                task = asyncio.create_task(store_and_continue(name))
                await asyncio.to_thread(committing.wait, 20)
                task.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await task
        assert done == ["call", "block"]

    committing = threading.Event()
    done: list[str] = []
    asyncio.run(main())


def test_nested_transactions_do_not_wait_for_other_tasks() -> None:
    async def work(db: AsyncDatabase) -> None:
        all_open = asyncio.Barrier(3)

        async def outer() -> None:
            async with db.transaction():
                await all_open.wait()
                async with db.transaction():
                    await asyncio.wait_for(db.call(lambda _: None), 20)  # in Python 3.11 this runs in another task
                await asyncio.gather(*(db.call(lambda _: None) for _ in range(5)))

        with mock.patch.object(db._threads, "_timeout", 20):  # the nested calls of one task wait for each other
            await asyncio.wait_for(asyncio.gather(*(outer() for _ in range(3))), 20)
        begun = [db.transaction() for _ in range(3)]
        for each in begun:
            await asyncio.create_task(each.__aenter__())
        with pytest.raises(
            StorageBusy, match=r"3 open transactions was reached for 0\.1 s.*increase `transactions`"
        ):
            await db.call(lambda _: None)
        for each in begun:
            await each.__aexit__(None, None, None)
        await db.call(lambda _: None)

    in_loop(work, transactions=3, transactions_timeout=0.1)


def test_cancelled_open_closes_the_database() -> None:
    class Slow(MappingStorage):
        def loadBefore(self, *arguments: Any) -> Any:
            resume.wait(20)
            return super().loadBefore(*arguments)

        def close(self) -> None:
            super().close()
            closed.set()

    async def main() -> None:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(open_async(Slow()), 0.01)
        resume.set()

    resume, closed = threading.Event(), threading.Event()
    asyncio.run(main())
    assert closed.wait(20)


def test_savepoint_of_the_thread_transaction_is_rejected() -> None:
    transaction.manager.clearSynchs()  # Ignore connections left over from other tests.

    async def work(db: AsyncDatabase) -> None:
        with pytest.raises(NoTransaction, match=r"connection\.call"):
            async with db.transaction() as connection:
                connection.root["paid"] = True
                transaction.savepoint()
        async with db.transaction() as connection, db.transaction():
            assert "paid" not in connection.root
            await connection.call(lambda connection: connection.savepoint())
        transaction.savepoint()  # allowed again after the block
        transaction.abort()

    in_loop(work)


def test_thread_transaction_stays_guarded_after_an_earlier_transaction_ends() -> None:
    transaction.manager.clearSynchs()  # Ignore connections left over from other tests.

    async def work(db: AsyncDatabase) -> None:
        async def run_earlier() -> None:
            async with db.transaction():
                has_begun.set()
                await may_end.wait()

        has_begun, may_end = asyncio.Event(), asyncio.Event()
        earlier = asyncio.create_task(run_earlier())
        await has_begun.wait()
        async with db.transaction():
            may_end.set()
            await earlier
            with pytest.raises(NoTransaction):
                transaction.abort()
        transaction.abort()  # allowed again after the last block

    in_loop(work)
