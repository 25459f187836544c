"""What a catalog reports after its timeout. The connections and the clock are mocks."""

from types import SimpleNamespace

import grpc
import pytest
from raftstorage.client import AccessDenied, ClientDisconnected
from raftstorage.client.cluster import admin_call, catalog
from raftstorage.proto.transport.errors import NotSent

ADDRESS = "127.0.0.1:1"
REFUSED, SILENT = NotSent("Connection refused"), NotSent("no response")
DENIED = NotSent("unknown token", code=grpc.StatusCode.UNAUTHENTICATED)
#: Each attempt's failure and duration within a timeout of 10 s, then the error and the failure that it reports.
CASES = {
    "only attempt": ([(SILENT, 10.0)], ClientDisconnected, SILENT),
    "last attempt cut short": ([(REFUSED, 9.95), (SILENT, 0.1)], ClientDisconnected, REFUSED),
    "node became slow": ([(REFUSED, 5.0), (SILENT, 5.0)], ClientDisconnected, SILENT),
    "short attempt ended in time": ([(SILENT, 9.5), (REFUSED, 0.45), (SILENT, 0.1)], ClientDisconnected, REFUSED),
    "last attempt denied": ([(REFUSED, 9.95), (DENIED, 0.1)], AccessDenied, DENIED),
    "one denial before the last attempt": ([(DENIED, 9.95), (SILENT, 0.1)], ClientDisconnected, DENIED),
}


@pytest.mark.parametrize(("attempts", "error", "reported"), CASES.values(), ids=CASES)
def test_a_timeout_reports_the_last_conclusive_failure(monkeypatch, attempts, error, reported):
    clock, remaining = SimpleNamespace(now=0.0), iter(attempts)

    async def connect(targets, access, seconds):
        failure, duration = next(remaining)
        clock.now += duration
        return None, {ADDRESS: failure}

    monkeypatch.setattr(catalog, "_connect", connect)
    monkeypatch.setattr(admin_call, "time", SimpleNamespace(sleep=lambda _: None, monotonic=lambda: clock.now))
    with pytest.raises(error, match=f"{ADDRESS}: {reported.reason}"):
        catalog.Catalog(ADDRESS, False, timeout=10.0).list()
    assert next(remaining, None) is None
