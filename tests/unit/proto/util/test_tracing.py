"""Spans propagate between processes, and nothing is traced unless the application enables tracing."""

from __future__ import annotations

import subprocess
import sys

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF
from opentelemetry.trace import get_current_span
from raftstorage.proto.util.tracing import from_traceparent, get_tracer, to_traceparent


def test_a_span_propagates_as_a_traceparent() -> None:
    span = TracerProvider().get_tracer("test").start_span("commit")
    restored = from_traceparent(to_traceparent(span))
    assert restored is not None
    found = get_current_span(restored).get_span_context()
    assert (found.trace_id, found.span_id) == (span.get_span_context().trace_id, span.get_span_context().span_id)


@pytest.mark.parametrize("text", ["", "nonsense", "00-" + 32 * "0" + "-" + 16 * "0" + "-01", "\x00" * 55])
def test_an_invalid_traceparent_is_ignored(text: str) -> None:
    assert from_traceparent(text) is None


def test_an_unsampled_span_is_not_propagated() -> None:
    assert to_traceparent(TracerProvider(sampler=ALWAYS_OFF).get_tracer("test").start_span("commit")) == ""


def test_without_a_provider_nothing_is_traced() -> None:
    assert get_tracer() is None, "there must be no tracer until a provider is set"


@pytest.mark.integration
def test_opentelemetry_is_not_imported_unless_used(tmp_path: object) -> None:
    program = (
        "import sys; from raftstorage.client import ClientStorage; s = ClientStorage('embedded:' + sys.argv[1]);"
        "assert s.cluster.tracing is None; s.close(); assert 'opentelemetry' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program, str(tmp_path)], check=True, timeout=120)
