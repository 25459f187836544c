"""Reading transactions gives the same result at every stage of a node's removal of packed records."""

from __future__ import annotations

import copy
from collections import Counter

from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import allocate, everything, feed, in_fragments, p64
from tests.support.engines import MemoryEngine, StoreEngine

OIDS = range(1, 7)


class History:
    """Generates log entries, and models which records they leave visible."""

    def __init__(self, rng):
        self._rng = rng
        self._records = {}  # the data by (tid, oid); None is a deletion
        self._last = self._packed = 0
        self._is_collecting = False

    def _latest(self, oid, until):
        return max((tid for tid, each in self._records if each == oid and tid <= until), default=0)

    def visible(self):
        return [
            (tid, oid, data)
            for (tid, oid), data in sorted(self._records.items())
            if tid > self._packed or (data is not None and tid == self._latest(oid, self._packed))
        ]

    def commit(self):
        self._last = tid = self._last + 1
        parts = []
        for oid in sorted(self._rng.sample(OIDS, 3)):
            base = max((each for each, changed, _ in self.visible() if changed == oid), default=0)
            data = None if self._records.get((base, oid)) and self._rng.random() < 0.2 else b"%d" % tid
            self._records[tid, oid] = data
            parts.append(pb.Transaction())
            parts[-1].records.add(oid=p64(oid), base_serial=p64(base), data=data, no_data=data is None)
        return in_fragments(b"%016d" % tid, tid, *parts)

    def pack(self):
        if self._packed == self._last:
            return []
        self._packed, self._is_collecting = (
            self._rng.randint(self._packed + 1, self._last),
            self._rng.random() < 0.4,
        )
        pack = pb.PackCommand(pack_id=b"%016d" % self._packed, tid=p64(self._packed), collect=self._is_collecting)
        return [pb.Command(pack=pack).SerializeToString()]

    def collect(self):
        if not self._is_collecting:
            return []
        oid, self._is_collecting = self._rng.choice(OIDS), self._rng.random() < 0.2
        if 0 < (tid := self._latest(oid, self._last)) <= self._packed:
            self._records[tid, oid] = None
        collect = pb.CollectCommand(pack_id=b"%016d" % self._packed, oids=p64(oid), last=not self._is_collecting)
        return [pb.Command(collect=collect).SerializeToString()]


def test_transactions_match_the_model_across_packs_restarts_and_snapshots(rng):
    history, engines, stages = History(rng), [MemoryEngine(), MemoryEngine()], Counter()
    for engine in engines:
        feed(engine, allocate(100))
    for _ in range(300):
        step = rng.choice(
            ["commit", "commit", "pack", "collect", "collect", "restart", "snapshot", *["remove"] * 5]
        )
        rng.shuffle(engines)
        if step == "remove":
            for _ in range(rng.choice([1, 1, 1000])):  # a step ends early at deleted keys
                engines[0].packs.pack_step(rng.choice([1, 4, 100]))
        elif step == "restart":
            engines[0] = StoreEngine(engines[0].databases.shared.store)
        elif step == "snapshot":
            engines[0].replace_store(copy.deepcopy(engines[1].databases.shared.store))
        else:
            commands = getattr(history, step)()
            assert not any(result.rejection for engine in engines for result in feed(engine, *commands))
        for engine in engines:
            stages[engine.state.has_hidden_records] += 1
            found = [
                (int.from_bytes(each.tid), int.from_bytes(record.oid), None if record.no_data else record.data)
                for each in everything(engine, rng.choice([1, 1 << 20]))
                for record in each.records
            ]
            assert found == history.visible(), step
    assert stages[True] and stages[False]
