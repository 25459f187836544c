"""Runs the commands of one release."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import NamedTuple

from tests.bench.program import Program


class Result(NamedTuple):
    status: int
    output: str
    errors: str
    cpu_seconds: float


class Release(Program):
    def __init__(self, python: str = sys.executable) -> None:
        super().__init__(Path(__file__).with_name("runner.py"), python=python)

    def run(self, directory: Path, *arguments: str, kill_after: int = 0) -> Result:
        self.write_line(json.dumps([str(directory), arguments, kill_after]))
        return Result(*json.loads(self.read_line()))
