"""OpenTelemetry spans for a node's work on a traced commit: appending to the log, syncing and applying.

The leader sends the trace context of traced entries to its followers along with the entries. `Node` installs the
wrappers defined here around the driver's transport, log writer and observer only if the process has a tracer
provider, so none of this code runs otherwise.

`start_tracing` configures the exporter from the standard OpenTelemetry environment variables.
"""

from __future__ import annotations

import logging
import threading
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from importlib.metadata import entry_points
from time import time_ns
from typing import TYPE_CHECKING, Any, NamedTuple

from raftstorage.node.engine.types import ApplyResult
from raftstorage.node.raft.types import Entry, Message, Persist, RoleChange
from raftstorage.node.replica.log_writer import LogWriter
from raftstorage.node.replica.state import DriverView, Observer, Transport
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.util.extras import missing_extra_message
from raftstorage.proto.util.tracing import from_traceparent, to_traceparent
from typing_extensions import override

if TYPE_CHECKING:
    from opentelemetry.context import Context
    from opentelemetry.trace import Span, Tracer

#: The maximum number of traced requests, and of traced entries, to remember. Entries are dropped by age because an
#: entry may be synced and applied in either order.
MAX_TRACKED = 10_000

log = logging.getLogger(__name__)

#: Limits the final flush, so that an unreachable collector does not delay shutdown. The exporter would otherwise
#: retry for ten seconds or more.
FLUSH_TIMEOUT_SECONDS = 1.0
_ENDPOINT_VARIABLES = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT")


class _TracedEntry(NamedTuple):
    """A traced log entry: the context of its commit's span on the leader, and its arrival in Unix nanoseconds."""

    traceparent: str
    context: Context
    start_ns: int


class Tracing:
    """Tracks traced commits and records their spans. All methods except `on_synced` run on the event loop."""

    def __init__(self, tracer: Tracer, node_id: int) -> None:
        self._tracer = tracer
        self._attributes = {"raftstorage.node_id": node_id}
        self._requests: OrderedDict[bytes, str] = OrderedDict()  # transaction id -> traceparent, until proposed
        self._entries: OrderedDict[int, _TracedEntry] = OrderedDict()  # by log index
        self._applied: list[Context] = []

    # ---- client requests -----------------------------------------------------------------------------

    def start_request_span(self, call: str, message: Any) -> Span | None:
        """Start the span of a vote, finish or commit request. Returns None if the client is not tracing it."""
        from opentelemetry.trace import SpanKind

        context = from_traceparent(message.trace) if message.trace else None
        if context is None:
            return None
        span = self._tracer.start_span(f"raftstorage {call}", context, SpanKind.SERVER, self._attributes)
        if call != "vote" and (traceparent := to_traceparent(span)):
            self._requests[message.transaction_id] = traceparent
            if len(self._requests) > MAX_TRACKED:
                self._requests.popitem(last=False)
        return span

    # ---- log entries ---------------------------------------------------------------------------------

    def on_proposed(self, index: int, commands: Sequence[bytes]) -> None:
        """Associate traced requests with the log indexes of their commands. See `DriverView.on_proposed`."""
        for at, data in enumerate(commands if self._requests else (), index):
            traceparent = self._requests.pop(pb.Command.FromString(data).commit.transaction_id, None)
            if traceparent is not None:
                self._track_entry(at, traceparent)

    def on_received(self, messages: Sequence[Message]) -> None:
        """Track the traced entries in messages from a peer."""
        for message in messages:
            for index, traceparent in (message.traces or {}).items():
                self._track_entry(index, traceparent)

    def _track_entry(self, index: int, traceparent: str) -> None:
        context = from_traceparent(traceparent)
        if context is not None:
            self._entries[index] = _TracedEntry(traceparent, context, time_ns())
            if len(self._entries) > MAX_TRACKED:
                self._entries.popitem(last=False)

    def register_callbacks(self, driver: DriverView) -> None:
        driver.on_proposed.append(self.on_proposed)
        driver.on_applied.append(self.on_applied)
        driver.on_role.append(self.on_role_changed)

    def on_role_changed(self, change: RoleChange) -> None:
        """Forget all traced entries, because a new leader may overwrite uncommitted entries."""
        self._entries.clear()

    def traceparents_for(self, entries: Sequence[Entry]) -> Mapping[int, str]:
        """Return the traceparent of each traced entry in `entries`, by log index, for sending to a follower."""
        traced = self._entries
        if not traced:
            return {}
        return {entry.index: traced[entry.index].traceparent for entry in entries if entry.index in traced}

    def on_synced(self, batch: Sequence[Persist], begin: int, end: int) -> None:
        """Record the append and sync spans of the traced entries in `batch`. Called in the log writer thread."""
        from opentelemetry import trace

        for persist in batch:
            for entry in persist.entries if self._entries else ():
                traced = self._entries.get(entry.index)
                if traced is not None:
                    append = self._start_span("append", traced.context, traced.start_ns)
                    self._start_span("sync", trace.set_span_in_context(append), begin).end(end)
                    append.end(end)

    def on_applied(self, entries: Sequence[tuple[Entry, ApplyResult]]) -> None:
        """Remember the traced entries that were applied, for the `record_apply_spans` call that follows.

        See `DriverView.on_applied`.
        """
        for entry, _ in entries if self._entries else ():
            traced = self._entries.get(entry.index)
            if traced is not None:
                self._applied.append(traced.context)

    def record_apply_spans(self, seconds: float) -> None:
        end = time_ns()
        for context in self._applied:
            self._start_span("apply", context, end - int(seconds * 1e9)).end(end)
        self._applied.clear()

    def _start_span(self, name: str, context: Context, begin: int) -> Span:
        return self._tracer.start_span(
            f"raftstorage {name}", context, attributes=self._attributes, start_time=begin
        )


class TracedLogWriter(LogWriter):
    """A log writer that records sync spans. `args` are those of a `WriterFactory`."""

    def __init__(self, tracing: Tracing, *args: Any) -> None:
        super().__init__(*args)
        self._tracing = tracing

    @override
    def _sync(self, batch: list[Persist]) -> None:
        begin = time_ns()
        super()._sync(batch)
        self._tracing.on_synced(batch, begin, time_ns())


class TracedTransport:
    """A transport wrapper that attaches the trace context of traced entries to messages for followers."""

    def __init__(self, transport: Transport, tracing: Tracing) -> None:
        self._transport = transport
        self._tracing = tracing

    def send(self, message: Message) -> None:
        traces = self._tracing.traceparents_for(message.entries)
        self._transport.send(message._replace(traces=traces) if traces else message)

    async def start(self) -> None:
        await self._transport.start()

    async def stop(self) -> None:
        await self._transport.stop()


class TracedObserver:
    """An observer wrapper that records apply spans from the durations that the driver reports."""

    def __init__(self, observer: Observer, tracing: Tracing) -> None:
        self._tracing = tracing
        self._applied_batch = observer.applied_batch
        self.synced = observer.synced
        self.committed = observer.committed
        self.proposed = observer.proposed
        self.lagged = observer.lagged
        self.role_changed = observer.role_changed

    def applied_batch(self, seconds: float, transactions: int) -> None:
        self._applied_batch(seconds, transactions)
        self._tracing.record_apply_spans(seconds)


def exporter_name(environment: Mapping[str, str]) -> str:
    """Return the entry point name of the configured span exporter, or "" if tracing is off.

    If OTEL_TRACES_EXPORTER is not set, tracing is on only if an OTLP endpoint is set. This keeps tracing off by
    default.
    """
    named = any(environment.get(name) for name in _ENDPOINT_VARIABLES)
    name = environment.get("OTEL_TRACES_EXPORTER", "") or ("otlp" if named else "none")
    if name == "none" or environment.get("OTEL_SDK_DISABLED", "").lower() == "true":
        return ""
    if name != "otlp":
        return name
    general = environment.get("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf")
    protocol = environment.get("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", general)
    return "otlp_proto_grpc" if protocol == "grpc" else "otlp_proto_http"


def start_tracing(environment: Mapping[str, str]) -> Callable[[], None]:
    """Install a tracer provider if the environment variables enable tracing.

    Returns a function that flushes the remaining spans, waiting at most FLUSH_TIMEOUT_SECONDS.

    Configuration errors are logged, not raised: these variables are often set for every program on a machine, and
    must not stop the database from running.
    """
    name = exporter_name(environment)
    if not name:
        return lambda: None
    try:
        from opentelemetry import trace
        from opentelemetry.sdk.resources import SERVICE_NAME, Resource
        from opentelemetry.sdk.trace import TracerProvider
        from opentelemetry.sdk.trace.export import BatchSpanProcessor

        found = next(iter(entry_points(group="opentelemetry_traces_exporter", name=name)), None)
        if found is None:
            raise LookupError("no installed package provides it (the tracing extra has OTLP over HTTP)")
        resource = Resource.create()
        if str(resource.attributes.get(SERVICE_NAME, "")).startswith("unknown_service"):
            resource = resource.merge(Resource({SERVICE_NAME: "raftstorage"}))
        provider = TracerProvider(resource=resource, shutdown_on_exit=False)
        provider.add_span_processor(BatchSpanProcessor(found.load()()))
    except Exception as error:  # a missing package or an invalid variable can raise anything
        is_missing = isinstance(error, ImportError)
        advice = f"; {missing_extra_message('tracing', 'tracing')}" if is_missing else ""
        log.warning("tracing is disabled: cannot set up the exporter %s: %s%s", name, error, advice)
        return lambda: None
    trace.set_tracer_provider(provider)
    log.info("tracing of commits is enabled", extra={"exporter": name})

    def finish() -> None:
        sending = threading.Thread(target=provider.shutdown, daemon=True)
        sending.start()
        sending.join(FLUSH_TIMEOUT_SECONDS)

    return finish
