"""A driver that steps through sans-IO calls (flows), with sample requests and responses."""

from __future__ import annotations

import random
from typing import Any

from raftstorage.client.routing.balancer import ReplicaTable
from raftstorage.client.routing.leader import leader_flow
from raftstorage.client.routing.reads import read_flow
from raftstorage.client.routing.retry import (
    Call,
    Context,
    Flow,
    FlowInput,
    Random,
    Send,
    Signal,
    Step,
)
from raftstorage.proto import storage_pb2 as pb

Z64 = b"\0" * 8
LOAD = Call("load_before", pb.LoadBefore())
FINISH = Call("finish", pb.Finish())
COMMIT = Call("commit", pb.Commit())
RECORD = pb.Event(record=pb.Record(data=b"data", serial=b"12345678"))
COMMITTED = pb.Event(committed=pb.Committed(tid=b"12345678"))


def failure(reason: int) -> pb.Event:
    return pb.Event(failure=pb.Failure(reason=reason))  # type: ignore[arg-type]


class FlowDriver:
    """Drives one flow with a fake clock. Waking the flow advances the clock by the step's timeout."""

    def __init__(self, *connected: str, leader: int = 1) -> None:
        self.now = 100.0
        self.table = ReplicaTable()
        for address in ("a", "b", "c"):
            replica = self.table.add(address)
            replica.node_id = ord(address) - ord("a") + 1
            replica.connected = address in (connected or ("a", "b", "c"))
        self.table.update_leader(pb.Leader(term=1, node_id=leader, address="abc"[leader - 1]))
        self.step: Step = Step(None, 0.0)
        self.result: Any = None
        self.retries = 0
        self.refusals: list[int] = []

        self.context = self.with_random(random.Random(1))

    def with_random(self, numbers: Random) -> Context:
        return Context(self.table, lambda: self.now, numbers, self._retried, self.refusals.append)

    def _retried(self, call: str) -> None:
        self.retries += 1

    def read(self, at_least: bytes = Z64, call: Call = LOAD, **options: Any) -> Flow:
        return read_flow(self.context, call, at_least, 5, **options)

    def lead(self, call: Call = COMMIT, **options: Any) -> Flow:
        return leader_flow(self.context, call, 5, **options)

    def start(self, flow: Flow) -> Send | None:
        self.flow = flow
        self.step = next(flow)
        return self.step.send

    def tell(self, event: FlowInput) -> Send | None:
        if event is Signal.TIMEOUT:
            self.now += self.step.timeout
        try:
            self.step = self.flow.send(event)
        except StopIteration as stop:
            self.result = stop.value
            return None
        return self.step.send

    def wake_until_sent(self) -> Send:
        for _ in range(1000):
            send = self.tell(Signal.TIMEOUT)
            if send is not None:
                return send
        raise AssertionError("nothing was sent")


def retry_later(reason: int, milliseconds: int) -> pb.Event:
    event = failure(reason)
    event.failure.retry_after_ms = milliseconds
    event.failure.message = "too much"
    return event
