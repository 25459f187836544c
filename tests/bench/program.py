"""Helper processes of benchmarks, controlled by lines on standard input and output."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

ROOT = Path(__file__).resolve().parents[2]


class Program:
    """A context manager that runs `python -m MODULE ARGUMENT...`. On exit it closes stdin and waits.

    If `module` is a path, that file is run instead. `python` selects the interpreter, and `options`
    are for Popen.
    """

    def __init__(
        self, module: str | Path, *arguments: object, python: str = sys.executable, **options: Any
    ) -> None:
        program = ["-P", str(module)] if isinstance(module, Path) else ["-m", module]
        self._process = subprocess.Popen(
            [python, "-W", "ignore", *program, *map(str, arguments)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            bufsize=1,
            cwd=ROOT,
            **options,
        )

    @property
    def pid(self) -> int:
        return self._process.pid

    def read_to_end(self) -> Iterator[str]:
        """Yield the remaining lines of output as they arrive."""
        assert self._process.stdout is not None
        yield from self._process.stdout

    def wait(self) -> int:
        return self._process.wait()

    def write_line(self, line: str = "") -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(line + "\n")

    def read_line(self) -> str:
        """Return the next line of output. Raises RuntimeError if the process has exited."""
        assert self._process.stdout is not None
        if line := self._process.stdout.readline():
            return line
        raise RuntimeError(f"{self._process.args!r} ended with status {self._process.wait()}")

    def kill(self) -> None:
        """Kill the process and the processes that it has started."""
        with suppress(psutil.NoSuchProcess):
            process = psutil.Process(self._process.pid)
            for each in [process, *process.children(recursive=True)]:
                each.kill()

    def __enter__(self) -> Program:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.communicate()
