"""The base class of the buffers between a blob's file and the flow that uploads or downloads it."""

from __future__ import annotations

import threading
from collections.abc import Callable

from raftstorage.client.cluster.loop import Waiter
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.util.threads import shared_lock


class Pipe:
    """A buffer between a file and a blob flow. The event loop calls `close` when the flow has finished."""

    def __init__(self) -> None:
        self._condition = threading.Condition(shared_lock())
        self._closed = False

    def close(self) -> None:
        with self._condition:
            self._closed = True
            self._condition.notify()

    def run(self, notify: Callable[[], object]) -> None:
        """Read or write the file until the flow has finished, calling `notify` to resume the flow.

        Raises OSError if the file cannot be read or written.
        """
        raise NotImplementedError


class PipeWaiter(Waiter[tuple[pb.Event, str]]):
    """A waiter that closes a blob's pipe when the flow finishes."""

    __slots__ = ("_pipe",)

    def __init__(self, pipe: Pipe) -> None:
        super().__init__()
        self._pipe = pipe

    def set_result(self, result: tuple[pb.Event, str]) -> None:
        super().set_result(result)
        self._pipe.close()

    def set_error(self, error: BaseException) -> None:
        super().set_error(error)
        self._pipe.close()
