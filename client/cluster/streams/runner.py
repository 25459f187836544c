"""Runs a flow (a sans-IO call) on the client's event loop, using the session streams to the replicas."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from raftstorage.client.cluster.loop import Result
from raftstorage.client.cluster.streams.multipart import CancelRequest
from raftstorage.client.cluster.streams.session import Connection
from raftstorage.client.routing.reads import WATCHED_CALLS
from raftstorage.client.routing.retry import Flow, FlowInput, Response, Send, Signal, Step, StreamLost
from raftstorage.proto import storage_pb2 as pb

#: Requests that are cancelled, if still unsent, when the flow finishes or moves on to another replica.
_CANCELLABLE = frozenset({"vote", "commit", "finish"})


class FlowRunner:
    """Drives one flow: sends its requests, and resumes it with the responses.

    `done` is called when the flow finishes, and `on_read` whenever it sets `latest_read` to a read that it sends.
    """

    __slots__ = (
        "_busy",
        "_cancellable",
        "_connections",
        "_done",
        "_flow",
        "_loop",
        "_on_read",
        "_queued",
        "_result",
        "_timer",
        "answered_by",
        "latest_read",
    )

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        connections: Mapping[str, Connection],
        flow: Flow,
        result: Result[tuple[pb.Event, str]],
        done: Callable[[FlowRunner], object],
        on_read: Callable[[], object] = lambda: None,
    ) -> None:
        self._loop = loop
        self._connections = connections
        self._flow = flow
        self._result = result
        self._done = done
        self._on_read = on_read
        self._timer: asyncio.TimerHandle | None = None
        self._busy = False
        self._queued: list[FlowInput | Step | None] = []
        # latest cancellable request without a response
        self._cancellable: tuple[Send, CancelRequest] | None = None
        self.answered_by = ""
        self.latest_read: Send | None = None

    def resume(self, flow_input: FlowInput | Step | None) -> None:
        """Resume the flow with a response or a signal. Does nothing if the flow has finished.

        Pass None to start the flow, or its pending Step if the flow was started in another thread.
        """
        if self._result.done:
            return
        if self._busy:
            self._queued.append(flow_input)
            return
        if isinstance(flow_input, Response):
            self.answered_by = flow_input.address
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._busy = True
        try:
            if isinstance(flow_input, Step):
                step = flow_input
            else:
                step = next(self._flow) if flow_input is None else self._flow.send(flow_input)
            while step.withdraw:
                unsent = None if self._cancellable is None else self._cancel_request(*self._cancellable)
                step = self._flow.send(unsent or Signal.TIMEOUT)
        except StopIteration as stop:
            self._finish()
            self._result.set_result((stop.value, self.answered_by))
            return
        except Exception as error:
            self._finish()
            self._result.set_error(error)
            return
        self._timer = self._loop.call_later(step.timeout, self.resume, Signal.TIMEOUT)
        if step.send is not None:
            self._send(step.send)
        self._busy = False
        if self._queued:
            waiting, self._queued = self._queued, []
            for one in waiting:
                self.resume(one)

    def fail(self, error: BaseException) -> None:
        """Abort the flow with `error`. The flow may convert it into a different exception."""
        if not self._result.done:
            unsent = None if self._cancellable is None else self._cancel_request(*self._cancellable)
            self._finish()
            self._result.set_error(abort_flow(self._flow, error, unsent))

    def _send(self, send: Send) -> None:
        if self._cancellable is not None and (before := self._cancel_request(*self._cancellable)) is not None:
            self._queued.append(before)

        def callback(event: pb.Event | None) -> None:
            if self._cancellable is not None and self._cancellable[0] is send:
                self._cancellable = None
            if event is not None:
                self.resume(Response(send.address, event, send.attempt))
            else:
                self.resume(StreamLost(send.address, send.attempt, sent=cancel is not None and not cancel()))

        connection = self._connections.get(send.address)
        cancel = None if connection is None else connection.send(send.call, callback)
        if cancel is None:
            self._queued.append(StreamLost(send.address, send.attempt, sent=False))
        elif send.call.kind in _CANCELLABLE:
            self._cancellable = send, cancel
        elif send.call.kind in WATCHED_CALLS:
            self.latest_read = send
            self._on_read()

    def _cancel_request(self, send: Send, cancel: CancelRequest) -> StreamLost | None:
        """Cancel the latest request, and return the event that reports the cancellation to the flow.

        Returns None if the request was already sent.
        """
        self._cancellable = None
        return StreamLost(send.address, send.attempt, sent=False) if cancel() else None

    def _finish(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._cancellable is not None:
            self._cancel_request(*self._cancellable)
        self._done(self)


def abort_flow(flow: Flow, error: BaseException, unsent: StreamLost | None) -> BaseException:
    """Throw `error` into a flow, and return the exception that the flow raises.

    If `unsent` is given, first use it to inform the flow that its latest request was never sent.
    """
    try:
        if unsent is not None:
            flow.send(unsent)
        flow.throw(error)
    except StopIteration:  # a commit that was never sent may end here, so that its caller votes instead
        pass
    except BaseException as made:
        return made
    return error
