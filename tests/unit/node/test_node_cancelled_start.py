"""A node whose startup is cancelled at any await point closes everything again."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Generator
from pathlib import Path
from typing import Any

import pytest
from raftstorage.node.datadir.identity import NodeDirectory
from raftstorage.node.node import Node
from raftstorage.node.options import NodeOptions
from raftstorage.ops.local import free_ports

pytestmark = pytest.mark.integration


class CancelledAt:
    """Awaits `work`, and cancels its task at await point number `last`, if it gets that far."""

    def __init__(self, work: Coroutine[Any, Any, None], last: int) -> None:
        self.work = work
        self.left = last

    def __await__(self) -> Generator[Any, None, None]:
        inner = self.work.__await__()
        error: BaseException | None = None
        while True:
            try:
                waits = next(inner) if error is None else inner.throw(error)
            except StopIteration:
                return
            self.left -= 1
            if self.left == 0:
                task = asyncio.current_task()
                assert task is not None
                task.cancel()
            error = None
            try:
                yield waits
            except BaseException as raised:
                error = raised


@pytest.mark.parametrize(("enters", "times"), [("alone", 100), ("standby", 1), ("join", 3)])
def test_startup_can_be_cancelled_at_every_await(tmp_path: Path, enters: str, times: int, nobody: str) -> None:
    async def start(at: int) -> bool:
        """Return whether startup was cancelled."""
        mode_options: dict[str, Any] = {"alone": True} if enters == "alone" else {"standby": enters == "standby"}
        if enters == "join":
            mode_options["join"] = (nobody,)
        options = NodeOptions(0, tmp_path / "node", listen=f"127.0.0.1:{free_ports(1)[0]}", **mode_options)
        node = Node(options)

        async def run() -> None:
            await CancelledAt(node.start(), at)

        task = asyncio.create_task(run())
        try:
            async with asyncio.timeout(30.0):
                await task
        except asyncio.CancelledError:
            NodeDirectory.open(options.directory).close()
            return True
        await node.stop()
        NodeDirectory.open(options.directory).close()
        return False

    async def work() -> int:
        before = asyncio.all_tasks()
        for at in range(1, times + 1):
            if not await start(at):
                return at
            assert asyncio.all_tasks() == before
        return times

    assert 1 <= asyncio.run(work()) <= 20
