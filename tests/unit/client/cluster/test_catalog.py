"""What a catalog reports after its timeout. The connections and the clock are mocks."""

from types import SimpleNamespace

import pytest
from raftstorage.client import ClientDisconnected
from raftstorage.client.cluster import catalog
from raftstorage.proto.transport.errors import NotSent

ADDRESS = "127.0.0.1:1"
REFUSED, SILENT = "Connection refused", "no response"


@pytest.mark.parametrize(
    ("attempts", "reported"),
    [
        pytest.param([(REFUSED, 9.95), (SILENT, 0.1)], REFUSED, id="last attempt cut short"),
        pytest.param([(REFUSED, 5.0), (SILENT, 5.0)], SILENT, id="node became slow"),
        pytest.param([(SILENT, 9.5), (REFUSED, 0.45), (SILENT, 0.1)], REFUSED, id="short attempt ended in time"),
        pytest.param([(SILENT, 10.0)], SILENT, id="only attempt"),
    ],
)
def test_a_timeout_reports_the_last_conclusive_failure(monkeypatch, attempts, reported):
    clock, remaining = SimpleNamespace(now=0.0), iter(attempts)

    async def connect(targets, access, seconds):
        reason, duration = next(remaining)
        clock.now += duration
        return None, {ADDRESS: NotSent(reason)}

    monkeypatch.setattr(catalog, "_connect", connect)
    monkeypatch.setattr(catalog, "time", SimpleNamespace(monotonic=lambda: clock.now))
    with pytest.raises(ClientDisconnected, match=f"{ADDRESS}: {reported}"):
        catalog.Catalog(ADDRESS, False, timeout=10.0).list()
    assert next(remaining, None) is None
