"""Pack workload. Clients request packs, and create garbage by adding, moving and removing the items of shelves.

A shelf is an object that refers to a list of item objects.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field

from raftstorage.client.routing.leader import leader_flow
from raftstorage.client.routing.retry import Call
from raftstorage.proto import storage_pb2 as pb

from tests.simulation.client import LEADER_TIMEOUT_SECONDS, SimClient
from tests.simulation.history import Value
from tests.simulation.operations import Objects
from tests.simulation.records import encode_reference, referenced_oids

ROOT = bytes(8)
SHELVES = 2
#: Maximum number of items on a shelf before clients stop creating new ones.
MAX_ITEMS = 6


class Changed(Exception):
    """The objects have changed since they were read, so the transaction is skipped."""


@dataclass
class Shelves:
    """State shared by all clients. `collect` allows packs to collect garbage."""

    oids: list[bytes] = field(default_factory=list)
    collect: bool = True
    acknowledged_packs: int = 0

    def begin(self, oids: list[bytes], kept: list[bytes]) -> dict[bytes, bytes]:
        """Return the initial data of the shelves, and of a root that refers to them and to `kept`."""
        self.oids = oids
        return {ROOT: b"root " + b"".join(map(encode_reference, [*oids, *kept])), **dict.fromkeys(oids, b"shelf")}


class PackWorkload:
    """The pack and shelf operations of one client."""

    def __init__(
        self,
        client: SimClient,
        shelves: Shelves,
        objects: Objects,
        rng: random.Random,
        new_oid: Callable[[], Awaitable[bytes]],
    ) -> None:
        self._client = client
        self._shelves = shelves
        self._objects = objects
        self._rng = rng
        self._new_oid = new_oid
        self._seen: list[bytes] = []  # items that this client has seen on a shelf
        self._tids: list[bytes] = []

    async def run(self) -> None:
        """Pack, or change a shelf. Raises ClusterError or Refused like any transaction."""
        try:
            if (draw := self._rng.random()) < 0.15:
                await self._pack()
            elif draw < 0.3:
                await self._link_slowly()
            else:
                await self._change_shelves()
        except Changed:
            pass

    async def _pack(self) -> None:
        """Pack to the latest tid, or to an earlier tid that this client has seen."""
        rng = self._rng
        tid = self._client.invalidations.last if rng.random() < 0.6 or not self._tids else rng.choice(self._tids)
        if not any(tid):
            return
        await self._request_pack(tid, collect=self._shelves.collect and rng.random() < 0.7)

    async def _request_pack(self, tid: bytes, *, collect: bool) -> None:
        message = pb.Pack(pack_id=self._rng.randbytes(16), tid=tid, collect=collect)
        self._client.world.log(f"{self._client.name} packs to {tid.hex()}{' and collects' if collect else ''}")
        await self._client.run_flow(
            leader_flow(self._client.context, Call("pack", message), LEADER_TIMEOUT_SECONDS)
        )
        self._shelves.acknowledged_packs += 1

    async def _link_slowly(self) -> None:
        """Make a new object refer to a shelf's items, which are often removed and collected in the meantime.

        The transaction writes no existing object, so only the pack can make it conflict.
        """
        client, shelf = self._client, self._rng.choice(self._shelves.oids)
        items = _items(await client.read([shelf], linearizable=False), shelf)
        snapshot = client.invalidations.last
        if items and self._rng.random() < 0.7:  # as another thread would
            await self._write({shelf: items[1:]}, {shelf: items})
            await self._request_pack(client.invalidations.last, collect=self._shelves.collect)
        await asyncio.sleep(self._rng.choice((0.0, 0.2, 0.6)))
        holder = await self._new_oid()
        data = b"holder %b " % self._objects.token() + b"".join(map(encode_reference, items))
        work = await client.build_transaction(lambda values: {holder: data}, [])
        work.set_snapshot(snapshot)
        await client.commit_transaction(work, one_phase=self._rng.random() < 0.5)

    async def _change_shelves(self) -> None:
        rng, client = self._rng, self._client
        one, two = rng.sample(self._shelves.oids, 2)
        values = await client.read([one, two], linearizable=False)
        first_items, second_items = _items(values, one), _items(values, two)
        self._seen += [item for item in first_items if item not in self._seen]
        self._tids.append(client.invalidations.last)
        kind = rng.randrange(7)
        if not first_items or (kind < 2 and len(first_items) < MAX_ITEMS):
            item = await self._new_oid()
            await self._write({one: [*first_items, item]}, {one: first_items}, {item: self._objects.token()})
            return
        item = rng.choice(first_items)
        rest = [each for each in first_items if each != item]
        match kind:
            case 0 | 1 | 2:  # the item becomes garbage
                await self._write({one: rest}, {one: first_items})
            case 3:
                await self._write({one: rest, two: [*second_items, item]}, {one: first_items, two: second_items})
            case 4:
                await self._write(
                    {one: first_items}, {one: first_items}, {item: self._objects.token()}, known=True
                )
            case 5:
                await self._write({one: rest}, {one: first_items}, {item: None}, known=True)
            case _:  # refer to an item seen earlier, which may be garbage by now
                old = rng.choice(self._seen)
                await self._write({two: [*second_items, old]}, {two: second_items})

    async def _write(
        self,
        shelves: Mapping[bytes, list[bytes]],
        before: Mapping[bytes, list[bytes]],
        items: Mapping[bytes, bytes | None] | None = None,
        known: bool = False,
    ) -> None:
        """Commit `shelves` and `items` if the shelves still match `before`. If `known` is true, the items must
        exist.
        """
        items = items or {}

        def change(values: dict[bytes, Value]) -> dict[bytes, bytes | None]:
            if any(_items(values, oid) != was for oid, was in before.items()):
                raise Changed
            if known and any(values[oid] is None for oid in items):
                raise Changed
            token = self._objects.token()
            written = {
                oid: b"shelf %b " % token + b"".join(map(encode_reference, each)) for oid, each in shelves.items()
            }
            return written | dict(items)

        oids = [*shelves, *(items if known else ())]
        await self._client.commit(change, oids, one_phase=self._rng.random() < 0.5)


def _items(values: Mapping[bytes, Value], shelf: bytes) -> list[bytes]:
    found = values[shelf]
    return [] if found is None else referenced_oids(found[0])
