"""Debian's headless Chromium, controlled through the DevTools protocol over two pipes."""

from __future__ import annotations

import base64
import itertools
import json
import os
import shutil
import subprocess
import tempfile
from pathlib import Path
from types import TracebackType
from typing import Any

CHROMIUM = shutil.which("chromium")
_OPTIONS = (
    "--headless",
    "--remote-debugging-pipe",
    *(["--no-sandbox"] if os.geteuid() == 0 else []),  # Chromium refuses to run as root with its sandbox
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--disable-component-update",
    "--no-first-run",
    "--no-proxy-server",
    "--hide-scrollbars",
)


class Browser:
    """A context manager for one browser page. `errors` collects script exceptions and logged errors."""

    def __init__(self) -> None:
        assert CHROMIUM is not None, "chromium is not installed"
        self._profile = tempfile.mkdtemp(prefix="chromium-")
        child_input, commands = os.pipe()
        responses, child_output = os.pipe()
        # Chromium reads commands from file descriptor 3 and responds on file descriptor 4.
        command = f'exec 3<&{child_input} 4>&{child_output}; exec "$0" "$@"'
        self._process = subprocess.Popen(
            ["bash", "-c", command, CHROMIUM, *_OPTIONS, f"--user-data-dir={self._profile}", "about:blank"],
            pass_fds=(child_input, child_output),
            stderr=subprocess.DEVNULL,
            env={**os.environ, "HOME": self._profile},
        )
        os.close(child_input)
        os.close(child_output)
        self._commands, self._responses = os.fdopen(commands, "wb", buffering=0), os.fdopen(responses, "rb")
        self._numbers = itertools.count(1)
        self._session: dict[str, str] = {}
        self._buffer = b""
        self._loaded: set[str] = set()
        self.errors: list[str] = []

    def __enter__(self) -> Browser:
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        session = self.call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        self._session = {"sessionId": session}
        for domain in ("Runtime", "Log", "Page"):
            self.call(f"{domain}.enable")
        self.call("Page.setLifecycleEventsEnabled", enabled=True)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._commands.close()  # closing the pipe makes Chromium exit
        self._responses.close()
        try:
            self._process.wait(10)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        shutil.rmtree(self._profile, ignore_errors=True)

    def call(self, method: str, **parameters: Any) -> dict[str, Any]:
        """Call a DevTools method and return its result. Raises AssertionError if it fails or Chromium has
        exited.
        """
        number = next(self._numbers)
        message = {"id": number, "method": method, "params": parameters, **self._session}
        self._commands.write(json.dumps(message).encode() + b"\0")
        while True:
            response = self._read()
            if response.get("id") == number:
                assert "error" not in response, f"{method}: {response['error']}"
                found: dict[str, Any] = response["result"]
                return found
            self._record_event(response)

    def _read(self) -> dict[str, Any]:
        while b"\0" not in self._buffer:
            more = os.read(self._responses.fileno(), 1 << 16)
            assert more, "chromium has exited"
            self._buffer += more
        message, _, self._buffer = self._buffer.partition(b"\0")
        found: dict[str, Any] = json.loads(message)
        return found

    def _record_event(self, event: dict[str, Any]) -> None:
        params = event.get("params", {})
        if event.get("method") == "Runtime.exceptionThrown":
            self.errors.append(str(params["exceptionDetails"]))
        elif event.get("method") == "Log.entryAdded" and params["entry"]["level"] == "error":
            self.errors.append(f"{params['entry']['text']} {params['entry'].get('url', '')}")
        elif event.get("method") == "Page.lifecycleEvent" and params["name"] == "load":
            self._loaded.add(params["loaderId"])

    def open(self, url: str) -> None:
        """Navigate to `url` and wait until the page has loaded."""
        result = self.call("Page.navigate", url=url)
        assert "errorText" not in result, result
        while result["loaderId"] not in self._loaded:
            self._record_event(self._read())

    def navigate_by_script(self, expression: str) -> None:
        """Evaluate a JavaScript expression that leaves the page, and wait until the next page has loaded.

        Do not combine `run` and `open` for this purpose: either navigation may cancel the other, and `open` then
        waits for a page that never loads.
        """
        count = len(self._loaded)
        self.run(expression)
        while len(self._loaded) == count:
            self._record_event(self._read())

    def run(self, expression: str) -> Any:
        """Evaluate a JavaScript expression in the page and return its value."""
        found = self.call("Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in found, found["exceptionDetails"]
        return found["result"].get("value")

    def press(self, key: str, code: int) -> None:
        """Press and release a key, given by its name and its Windows virtual key code."""
        for kind in ("rawKeyDown", "keyUp"):
            self.call("Input.dispatchKeyEvent", type=kind, key=key, code=key, windowsVirtualKeyCode=code)

    def set_viewport(self, width: int, height: int, *, dark: bool = False, scale: float = 1) -> None:
        """Set the window's size in CSS pixels, and the preferred colour scheme."""
        self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=scale, mobile=False
        )
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.call("Emulation.setEmulatedMedia", features=[scheme])

    def save_screenshot(self, file: Path, *, whole_page: bool = True) -> None:
        """Write a screenshot of the whole page, or only of the window, as a PNG file."""
        found = self.call("Page.captureScreenshot", format="png", captureBeyondViewport=whole_page)
        file.write_bytes(base64.b64decode(found["data"]))
