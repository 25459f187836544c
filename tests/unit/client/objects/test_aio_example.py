"""Runs the example web application in docs/examples the way an ASGI server would."""

from __future__ import annotations

import asyncio
import importlib
from pathlib import Path
from typing import Any

import pytest

pytestmark = pytest.mark.integration

EXAMPLES = Path(__file__).parents[4] / "docs" / "examples"


def test_guests_sign_and_listeners_are_notified(tmp_path, monkeypatch, import_from):
    import_from(EXAMPLES)
    monkeypatch.setenv("DATABASE", f"embedded:{tmp_path / 'guests'}")
    app = importlib.import_module("guestbook").app

    class AsgiConnection:
        """One ASGI connection between the server and the application."""

        def __init__(self, kind: str, method: str = "GET", path: str = "/") -> None:
            self.received: asyncio.Queue[Any] = asyncio.Queue()
            self.sent: asyncio.Queue[Any] = asyncio.Queue()
            scope = {"type": kind, "method": method, "path": path}
            self.task = asyncio.create_task(app(scope, self.received.get, self.sent.put))

        async def request(self, body: bytes = b"") -> tuple[int, str]:
            self.received.put_nowait({"type": "http.request", "body": body})
            await self.task
            return self.sent.get_nowait()["status"], self.sent.get_nowait()["body"].decode()

    async def main() -> None:
        lifespan = AsgiConnection("lifespan")
        lifespan.received.put_nowait({"type": "lifespan.startup"})
        assert (await lifespan.sent.get())["type"] == "lifespan.startup.complete"
        news = AsgiConnection("http", path="/news")
        assert (await news.sent.get())["status"] == 200
        signing = [AsgiConnection("http", "POST").request(f"name=guest+{n}&text=<b>".encode()) for n in range(5)]
        assert await asyncio.gather(*signing) == [(303, "")] * 5
        received = sorted([(await news.sent.get())["body"].decode() for _ in range(5)])
        assert received == [f"data: guest {n} signs\n\n" for n in range(5)]
        news.received.put_nowait({"type": "http.disconnect"})
        await news.task
        status, page = await AsgiConnection("http").request()
        assert status == 200
        assert sorted(page.split("<li>")[1:])[0].startswith("guest 0: &lt;b&gt;</li>")
        assert page.count("<li>") == 5
        lifespan.received.put_nowait({"type": "lifespan.shutdown"})
        await lifespan.task

    asyncio.run(main())
