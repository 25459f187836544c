"""A node that lacks the space for a snapshot spares its peers. The clock is a mock."""

import asyncio
import random
from dataclasses import replace

import pytest
from raftstorage.node.snapshots.sender import ServeOptions
from raftstorage.node.snapshots.types import SnapshotTooLarge

from tests.unit.node.snapshots.sources import OPTIONS, TOTAL, Source, check_fetched, fetcher, new_disk


def test_each_peer_is_asked_once_an_hour_until_its_snapshot_fits():
    async def work():
        for minute in range(150):
            asyncio.get_running_loop().time = lambda minute=minute: 60.0 * minute
            for peer, source in sources.items():
                with pytest.raises(
                    SnapshotTooLarge, match=f"needs {TOTAL} bytes.* remembered .* restart this node"
                ):
                    await receiver.fetch(source, peer=peer)
                assert len(source.requests) == 1 + minute // 60
        disk.free = TOTAL
        check_fetched(disk, await receiver.fetch(sources[2], peer=2))

    disk, sources = new_disk(random.Random(0)), {2: Source(), 3: Source()}
    disk.free, receiver = TOTAL - 1, fetcher(disk)
    asyncio.run(work())


def test_after_a_shortage_that_followed_the_transfer_the_volume_must_grow():
    async def work():
        await receiver.fetch(source)
        await receiver.record_shortage()
        disk.free += 99
        with pytest.raises(SnapshotTooLarge):
            await receiver.fetch(source)
        assert len(source.requests) == 1
        disk.free += 1
        check_fetched(disk, await receiver.fetch(source))

    disk, source = new_disk(random.Random(0)), Source()
    disk.free, receiver = 5 * TOTAL, fetcher(disk, options=replace(OPTIONS, reserve_bytes=100))
    asyncio.run(work())


def test_the_advised_wait_outlasts_the_snapshot_that_the_sender_keeps():
    disk = new_disk(random.Random(0))
    disk.free = TOTAL - 1
    with pytest.raises(SnapshotTooLarge, match=r"wait five minutes .* and then restart this node"):
        asyncio.run(fetcher(disk).fetch(Source()))
    defaults = ServeOptions()
    assert max(defaults.max_age_seconds, defaults.linger_seconds) <= 5 * 60
