"""The offloader's sweep, interrupted at each of its requests to the cluster and the store.

`Sweep` and `Ownership` are production code, and the cluster and the store are mocks. An offloader sweeps several
times per grace period, and starts again after an error. After a veto, the operator adopts the store. The promises:

- Only objects are deleted that have been unused for the grace period, counted from the latest veto.
- After a veto or a takeover, only a deletion that was already decided takes place, and none is retried.
- In the end, all unused objects are gone.
"""

import re
from contextlib import suppress
from types import SimpleNamespace

import pytest
from raftstorage.ops.offloading import sweep as offloading
from raftstorage.ops.offloading.cluster import Epoch
from raftstorage.ops.offloading.errors import Fenced, Halted
from raftstorage.ops.offloading.ownership import Ownership
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.offloading import BLOBS_PREFIX, HALT_KEY, BlobKey
from raftstorage.proto.stores.interface import Unavailable
from raftstorage.proto.stores.window import RequestWindow

from tests.simulation.offloading.store import Bucket, BucketClient, StoredObject
from tests.simulation.world import World
from tests.support.engine_commands import p64
from tests.support.sweeps import Event, Step, StepRecorder, combine, sweep

GRACE_SECONDS, INTERVAL_SECONDS = 100, 60
#: Enough for two interruptions, each of which may start the grace period again.
MAX_SWEEPS = 12
KEYS = [str(BlobKey("default", 1, p64(number), p64(1))) for number in range(9)]
USED = KEYS[1::3]
#: A commit and a pack make an object unused. A change of leader lets another offloader take over.
CHOICES = combine([Event.COMMIT, Event.FAILURE, Event.RESTART, Event.NEW_LEADER, Event.VETO])


class Killed(BaseException):
    pass


class InlineWindow(RequestWindow):
    """A mock whose workers answer immediately, so that the requests come in a repeatable order."""

    def _start(self, function, item):
        return SimpleNamespace(result=function(item), error=None, started_at=0.0)

    def _wait(self, call):
        pass


class MockCluster:
    """The methods of `OffloadClient` that a sweep and an adoption use."""

    def __init__(self, world):
        self.world, self.epoch, self.used = world, Epoch(0, b""), set(USED)
        self.reported = set()  # the objects that the current sweep knows to be unused

    def query(self):
        state = pb.OffloadState(epoch=self.epoch.number, token=self.epoch.token)
        return pb.OffloadReply(state=state, timeline_id="timeline", clock=int(self.world.now * 1000))

    confirm = query

    def begin(self, number, location):
        self.epoch = Epoch(number, number.to_bytes(16))
        return self.epoch

    def find_unused(self, epoch, keys):
        if epoch != self.epoch:
            raise Fenced("mock takeover")
        self.reported |= set(keys) - self.used
        return set(keys) - self.used

    def report_halt(self, reason):
        pass


class Observed:
    """Calls `on_call` with the name and the arguments of each method of `target`, before that method runs."""

    def __init__(self, target, on_call):
        self._target, self._on_call = target, on_call

    def __getattr__(self, name):
        found = getattr(self._target, name)
        return (lambda *given: (self._on_call(name, *given), found(*given))[1]) if callable(found) else found


class Site:
    def __init__(self, plan):
        self._recorder, self._world = StepRecorder(plan), World("tier")
        self._world.silence()
        self._bucket, self._cluster = Bucket(self._world), MockCluster(self._world)
        self._store = BucketClient(self._bucket, "offloader", sleep=lambda seconds: None)
        self._ownership = Ownership(self._cluster, self._store)
        self._ownership.begin_epoch()
        self._bucket.objects.update(dict.fromkeys(KEYS, StoredObject(b"blob", 0.0)))
        self._bucket.on_loss = self._check_deletion
        self._unused_since = dict.fromkeys(set(KEYS) - set(USED), 0.0)
        self._decided = None  # after a veto or a takeover, the objects whose deletion may be in flight
        self._late_deletions = 0
        self._phase = ""
        self._endings = set()

    def run(self):
        for _ in range(MAX_SWEEPS):
            if self._unused_since:
                self._run_offloader()
                self._world.now += INTERVAL_SECONDS
        assert set(KEYS) & set(self._bucket.objects) == self._cluster.used
        return self._recorder.finish(frozenset(self._endings))

    def _run_offloader(self):
        cluster, store = Observed(self._cluster, self._on_call), Observed(self._store, self._on_call)
        try:
            if HALT_KEY in self._bucket.objects:
                self._phase = "adopt"
                Ownership(cluster, store).adopt()
            self._phase = "begin"
            epoch = Ownership(cluster, store).begin_epoch()
            is_due = min(self._unused_since.values()) <= self._world.now - GRACE_SECONDS
            self._phase = "due sweep" if is_due else "early sweep"
            self._cluster.reported, self._late_deletions = set(), 0
            self._decided = set() if HALT_KEY in self._bucket.objects or epoch != self._cluster.epoch else None
            offloading.Sweep(cluster, store, epoch, GRACE_SECONDS).run()
        except (Killed, Unavailable, Fenced, Halted) as error:
            self._endings.add(type(error))

    def _on_call(self, method, key=None, *_):
        subject = re.match("[A-Za-z]*", key if isinstance(key, str) else "")[0]
        kind = f"{self._phase}: {method} {subject}"
        events = self._recorder.begin_step(Step(kind, CHOICES))
        if Event.COMMIT in events:
            self._cluster.used.remove(packed := max(self._cluster.used))
            self._unused_since[packed] = self._world.now
        if Event.VETO in events:
            self._bucket.objects[HALT_KEY] = StoredObject(b"mock clone\n", 0.0)
            self._unused_since = dict.fromkeys(self._unused_since, self._world.now)
            self._fence()
        if Event.NEW_LEADER in events:
            with suppress(Halted):
                self._ownership.begin_epoch()
            self._fence()
        if Event.RESTART in events:
            raise Killed
        if Event.FAILURE in events:
            (self._decided or set()).discard(key)
            raise Unavailable("mock outage")

    def _fence(self):
        if self._decided is None:
            self._decided = set(self._cluster.reported)

    def _check_deletion(self, client, key):
        if not key.startswith(BLOBS_PREFIX):
            return
        assert key in self._unused_since, f"{key} is deleted while it is used"
        unused_seconds = self._world.now - self._unused_since.pop(key)
        if self._decided is None:
            assert unused_seconds >= GRACE_SECONDS, f"{key} is deleted within its grace period"
        else:
            self._late_deletions += 1
            assert key in self._decided and self._late_deletions <= offloading.DELETIONS_PER_CHECK, (
                f"{key} is deleted late"
            )


@pytest.mark.parametrize("is_shrunk", [True, False], ids=["small pages", "ordinary pages"])
def test_an_interrupted_sweep_deletes_only_what_it_may(is_shrunk, monkeypatch, pytestconfig):
    monkeypatch.setattr(offloading, "RequestWindow", InlineWindow)
    if is_shrunk:
        monkeypatch.setattr(offloading, "MAX_PAGE_KEYS", 5)
        monkeypatch.setattr(offloading, "DELETIONS_PER_CHECK", 2)
    result = sweep(
        lambda plan: Site(plan).run(), pytestconfig.option, pairs=40, is_in_ci=lambda each: len(each.events) == 1
    )
    assert frozenset().union(*result.distinct_outcomes) == {Killed, Unavailable, Fenced, Halted}
    assert any(kind.startswith("adopt") for kind in result.list_interrupted_recoveries())
