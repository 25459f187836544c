"""The event loop of nodes and clients."""

from __future__ import annotations

import asyncio
import sys

import pytest
from raftstorage.proto.util.event_loop import new_event_loop


def test_asyncio_loop_is_used_on_windows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "win32")
    made = new_event_loop()
    assert type(made).__module__.partition(".")[0] == "asyncio"
    assert made.run_until_complete(asyncio.sleep(0, "done")) == "done"
    made.close()
