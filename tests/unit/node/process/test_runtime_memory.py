"""Freed memory goes back to the system while a node runs."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest
from raftstorage.node.process import runtime

_HOLES = """
import asyncio, os
from raftstorage.node.process.runtime import trim_memory_until

def used():
    return int(open("/proc/self/statm").read().split()[1]) * os.sysconf("SC_PAGE_SIZE") >> 20

async def main():
    blocks = [bytes([1]) * 100_000 for _ in range(2_000)]
    del blocks[::2]
    before = used()
    end = asyncio.Event()
    running = asyncio.create_task(trim_memory_until(asyncio.create_task(end.wait()), 0.01))
    while used() > before - 50:
        await asyncio.sleep(0.01)
    end.set()
    await running
    assert len(blocks) == 1_000

asyncio.run(asyncio.wait_for(main(), 20))
"""


@pytest.mark.integration
@pytest.mark.skipif(
    runtime.load_malloc_trim() is None, reason="only glibc can release free memory between used blocks"
)
def test_holes_in_the_heap_are_released() -> None:
    subprocess.run([sys.executable, "-c", _HOLES], check=True, timeout=60)


def test_without_malloc_trim_the_task_only_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runtime, "load_malloc_trim", lambda: None)

    async def main() -> None:
        end: asyncio.Task[object] = asyncio.create_task(asyncio.sleep(0.05))
        await runtime.trim_memory_until(end, 0.001)
        assert end.done()

    asyncio.run(asyncio.wait_for(main(), 10))
