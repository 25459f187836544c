"""A simulated node that reports each step of its work: proposals, yields, and calls to its log and its store."""

from __future__ import annotations

import errno
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, NoReturn

from raftstorage.node.engine.store.kv import KeySpace
from raftstorage.node.engine.types import ApplyResult, EngineError
from raftstorage.node.pack.packer import Packer
from raftstorage.node.raft.types import Entry, EntryKind, NotLeader
from raftstorage.node.replica.database import DatabaseDriver
from raftstorage.node.service.storage import StorageService
from raftstorage.proto import storage_pb2 as pb

from tests.simulation.model_disk import ModelDisk
from tests.simulation.node import KILLED, SimNode
from tests.simulation.store import SimStore
from tests.simulation.world import Exit

STORE_READS = [name for name, value in vars(KeySpace).items() if callable(value) and name[0] != "_"]
STORE_READS.remove("write")
READ = "read the store"


class Step(NamedTuple):
    """What a node is about to do. `error` is how the step can fail, or None if it cannot."""

    action: str
    error: Exception | None = None


def describe_command(data: bytes) -> str:
    command = pb.Command.FromString(data)
    kind = command.WhichOneof("kind") or "nothing"
    return f"fragment {command.fragment.number}" if kind == "fragment" else kind


class SteppedNode(SimNode):
    """Calls `on_step` before each step. If that raises the step's error, the step fails.

    `on_change` is called whenever the node has applied entries or done a unit of a pack's work.
    """

    def __init__(self, *arguments: Any) -> None:
        self.on_step: Callable[[SteppedNode, Step], None] = lambda node, step: None
        self.on_change: Callable[[SteppedNode], None] = lambda node: None
        self.on_ready: Callable[[], None] = lambda: None
        #: The id of a transaction. The node restarts as soon as it has committed that transaction.
        self.restart_after = b""
        self.injected_error: Exception | None = None
        self._activity = "serve"
        self._pack_steps = 0
        super().__init__(*arguments)
        self.keep_all_until = math.inf  # a restarted node replays the log instead of fetching a snapshot

    def restart(self) -> NoReturn:
        """End the process with all its writes on disk, so that it loses exactly what it has only in memory."""
        self.restart_after = b""
        self.state.shared.store.flush()
        raise Exit(KILLED)

    def _fatal(self, error: BaseException) -> NoReturn:
        if error is self.injected_error:
            raise Exit(KILLED)  # the store reverts to its last flush
        super()._fatal(error)

    # ---- where the steps are ---------------------------------------------------------------------------

    def crash_point(self, name: str) -> None:
        if name in ("before create", "before write", "before sync"):
            action = f"{name.removeprefix('before ')} a log file"
            self.on_step(self, Step(action, OSError(errno.EIO, "mock disk failure")))
        elif name == "before part":
            self.on_step(self, Step("receive a part"))

    def new_store(self, disk: ModelDisk) -> SimStore:
        store = super().new_store(disk)
        for name, action in {**dict.fromkeys(STORE_READS, READ), "write": "write the store"}.items():
            setattr(store, name, partial(self._call_store, action, getattr(store, name)))
        return store

    def _call_store(self, action: str, method: Callable[..., Any], *arguments: Any) -> Any:
        self.on_step(self, Step(f"{action} to {self._activity}", EngineError("mock store failure")))
        return method(*arguments)

    def _open(self) -> None:
        super()._open()
        self.driver.propose_many = partial(self._propose, self.driver.propose_many)  # type: ignore[method-assign]
        self.state.stage = partial(self._stage, self.state.stage)  # type: ignore[method-assign]
        self.driver.on_applied.insert(0, self._end_applying)
        self.driver.on_ready.append(self.on_ready)

    def _propose(self, propose: Callable[[Sequence[bytes]], int], data: Sequence[bytes]) -> int:
        self.on_step(self, Step(f"propose {describe_command(data[0])}", NotLeader("mock leadership transfer")))
        return propose(data)

    def _stage(self, stage: Callable[[Entry, bool], ApplyResult], entry: Entry, new: bool = False) -> ApplyResult:
        self._activity = f"apply {describe_command(entry.data if entry.kind is EntryKind.COMMAND else b'')}"
        result = stage(entry, new)
        if result.tid is not None and result.transaction_id == self.restart_after:
            self.state.batch.write()
            self.restart()
        return result

    def _end_applying(self, entries: object) -> None:
        self._activity = "serve"
        self.on_change(self)

    def _new_database_service(self, driver: DatabaseDriver, **arguments: Any) -> StorageService:
        """Return a service on whose clock a unit of a pack's work fills a time slice, so that each is a step."""
        arguments["level"] = lambda: self.level
        service = StorageService(driver, clock=self._wall_clock, work_clock=lambda: self._pack_steps, **arguments)
        self._tune_service(service)
        packer = service._packs.packer
        packer.step = partial(self._step_pack, packer, packer.step)  # type: ignore[method-assign]
        return service

    def _step_pack(self, packer: Packer, step: Callable[[], bool]) -> bool:
        self._activity = f"continue {packer.state().phase}"
        has_more = step()
        self._activity = "serve"
        self._pack_steps += 1
        self.on_change(self)
        self.on_step(self, Step(f"{'yield' if has_more else 'wait'} in the phase {packer.state().phase}"))
        return has_more
