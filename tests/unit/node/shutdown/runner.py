"""Runs one shutdown, records its steps, and injects the events of a plan."""

import asyncio
import types
from typing import NamedTuple

from raftstorage.node.engine.types import EngineError
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64

from tests.support import wire
from tests.support.sweeps import Event, Step, combine

#: The kind of every step that is not a call to the disk or the store.
WAIT = "wait"
#: A kill keeps all unsynced changes, and this power cut keeps none.
CRASHES = ("kill", "nothing")
#: Large enough for a log that is worth shortening.
RECORD_BYTES = 3000
#: The failures that say that nothing was committed.
REFUSALS = (pb.NOT_LEADER, pb.CONFLICT)
#: A client commits while the shutdown waits, and only a call can fail.
CHOICES_AT_WAIT = [
    each for each in combine([Event.COMMIT, Event.FAILURE, Event.RESTART]) if each != (Event.FAILURE,)
]
CHOICES_AT_CALL = combine([Event.FAILURE, Event.RESTART])
#: A slow call returns once the shutdown has taken no step during this many turns of the event loop.
STALL_TURNS, TURN_SECONDS = 10, 0.001


class Ledger:
    """What a client knows about its commits, which all change one object. A blob is its record's first byte."""

    def __init__(self):
        self.acknowledged = {}  # data by tid
        self.not_refused = set()
        self._count = 0

    def commit(self, node):
        """Send a commit, and return the future of its response."""
        self._count += 1
        data = bytes([self._count]) * RECORD_BYTES
        self.not_refused.add(data)

        def record(response):
            event = response.result()
            if event.HasField("committed"):
                self.acknowledged[event.committed.tid] = data
            elif event.failure.reason in REFUSALS:
                self.not_refused.remove(data)

        chunk = wire.chunk(data[:1])
        blob = pb.Blob(upload_id=chunk.upload_id, size=len(chunk.data), crc32c=chunk.crc32c)
        change = pb.NewRecord(oid=Z64, base_serial=max(self.acknowledged, default=Z64), data=data, blob=blob)
        carried = {"blob_ids": [chunk.upload_id], "blob_data": chunk.data}
        response = node.call(commit=wire.commit(records=[change]) | carried)
        response.add_done_callback(record)
        return response


class Failure(NamedTuple):
    """A call that was made to fail, its position among the steps, and whether the store was flushed by then."""

    call: str
    step: int
    was_flushed: bool


class Outcome(NamedTuple):
    """The state at the end of the process. `images` has what survives each of CRASHES."""

    steps: list[Step]
    failures: list[Failure]
    errors: list[BaseException]
    was_killed: bool
    is_flushed: bool
    has_running_call: bool
    acknowledged: dict[bytes, bytes]
    images: list


async def poll(condition):
    while not condition():  # noqa: ASYNC110 - the machine's threads set no events
        await asyncio.sleep(TURN_SECONDS)


@types.coroutine
def _follow_waits(coroutine, after_wait):
    """Run `coroutine`, and await `after_wait()` whenever it is about to continue after a wait."""
    resume, value = coroutine.send, None
    while True:
        try:
            awaited = resume(value)
        except StopIteration:
            return
        try:
            resume, value = coroutine.send, (yield awaited)
        except BaseException as error:
            resume, value = coroutine.throw, error
        yield from after_wait().__await__()


class Shutdown:
    """The shutdown of a new node on `machine`, with the interruptions of `plan`.

    A failure hits the next call to the disk or the store, and a commit is sent after the next wait.
    """

    def __init__(self, node_class, machine, plan):
        self.machine, self.ledger = machine, Ledger()
        self.node = node_class(machine.directory, self._record_fatal_error)
        self._plan, self._due_events = list(plan), []
        self._steps, self._errors, self._failures = [], [], []
        self._fails_next_call, self._outcome = False, None

    @property
    def has_injected_all(self):
        return not (self._plan or self._due_events)

    async def start_node(self):
        await self.node.start()
        await poll(lambda: self.machine.flushed)  # a new node flushes once, in the background
        for _ in range(2):
            assert (await self.ledger.commit(self.node)).HasField("committed")

    async def stop_node(self):
        """Stop the node, and return the Outcome."""
        self.machine.on_call = self._before_call
        watcher = asyncio.create_task(self._resume_when_stalled())
        try:
            await self._after_wait()
            await _follow_waits(self.node.stop(), self._after_wait)
        except (OSError, EngineError) as error:
            self._errors.append(error)
        self._end_process()
        await watcher
        return self._outcome

    async def _resume_when_stalled(self):
        while self.machine.is_delaying():
            count = len(self._steps)
            for _ in range(STALL_TURNS):
                await asyncio.sleep(TURN_SECONDS)
            if len(self._steps) == count:
                self.machine.resume()

    def _begin_step(self, kind):
        # Count only the steps of one kind, because the order between threads can vary.
        occurrence = sum(step.kind == kind for step in self._steps)
        self._steps.append(step := Step(kind, CHOICES_AT_WAIT if kind == WAIT else CHOICES_AT_CALL, occurrence))
        if self._plan and self._plan[0].step == step:
            self._due_events += self._plan.pop(0).events
        self._fails_next_call |= self._take_event(Event.FAILURE)
        self._restart_if_due()

    def _take_event(self, event):
        return self._due_events[:1] == [event] and bool(self._due_events.pop(0))

    def _restart_if_due(self):
        if self._take_event(Event.RESTART):
            self._end_process(was_killed=True)

    async def _after_wait(self):
        with self.machine.lock:
            self._begin_step(WAIT)
        if self._take_event(Event.COMMIT):
            await self.ledger.commit(self.node)
            self._restart_if_due()

    def _before_call(self, name):
        self._begin_step(name)
        fails, self._fails_next_call = self._fails_next_call, False
        if fails:
            self._failures.append(Failure(name, len(self._steps) - 1, self.machine.is_flushed))
        return fails

    def _record_fatal_error(self, error):
        self._errors.append(error)
        if self.node.exits_on_failure:
            self._end_process()

    def _end_process(self, was_killed=False):
        """Fix the outcome. The node runs on unobserved, so that it releases its threads, locks and sockets."""
        with self.machine.lock:
            self._outcome = self._outcome or Outcome(
                list(self._steps),
                list(self._failures),
                list(self._errors),
                was_killed,
                self.machine.is_flushed,
                self.machine.is_delaying(),
                dict(self.ledger.acknowledged),
                [self.machine.take_image(how) for how in CRASHES],
            )
