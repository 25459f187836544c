"""A node that stops closes its database only after the work that uses the database has ended."""

import asyncio

import pytest

from tests.unit.node.databases import start_nodes

pytestmark = pytest.mark.integration


def test_a_stop_waits_for_a_flush_in_the_background(tmp_path):
    """A node flushes each new timeline id in the background. A flush of a closed database would be fatal."""

    async def stop_during_flush(driver):
        stop_writer, is_writer_stopped = driver._writer.stop, asyncio.Event()

        async def stop_writer_and_signal():
            await stop_writer()
            is_writer_stopped.set()

        async def run_late(function):
            """A mock of a thread that is scheduled only once the log writer has stopped."""
            await is_writer_stopped.wait()
            function()

        driver._writer.stop, driver.in_thread = stop_writer_and_signal, run_late
        flush = asyncio.create_task(driver.flush())
        await driver.stop()
        assert flush.done()
        await flush

    with start_nodes(tmp_path, 1) as nodes:
        nodes.run(stop_during_flush(nodes.nodes[1].driver))
