"""Helpers that run the `raftstorage` command and read its output."""

from __future__ import annotations

import re
import subprocess
from typing import IO

from tests.support.commands import run_command


def raftstorage(*arguments: str, timeout: float = 400) -> subprocess.CompletedProcess[str]:
    done = run_command(*arguments, timeout=timeout)
    print(" ".join(arguments), "->", done.returncode, done.stdout, done.stderr[-2000:])
    assert "Traceback" not in done.stderr
    return done


def read_until(stream: IO[str], pattern: str) -> re.Match[str]:
    """Return the match of the first matching line. Fail with all output if the stream ends first."""
    lines = []
    for line in stream:
        lines.append(line)
        if match := re.search(pattern, line):
            return match
    raise AssertionError("".join(lines))
