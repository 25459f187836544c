"""The exit status shows a supervisor or an operator why the node exited."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.integration

END = """
from pathlib import Path
from raftstorage.node.engine.types import EngineError, EngineWriteError
from raftstorage.node.process.runtime import abort_process
from raftstorage.node.wal import WalCorrupt, WalError
abort_process({error})
"""


@pytest.mark.parametrize(
    ("error", "status"),
    [
        ("EngineError('a damaged block')", 3),
        ("WalCorrupt(Path('log'), 7, 'a damaged record')", 3),
        ("EngineWriteError('IO error: No space left on device', 28)", 70),
        ("WalError('an earlier write failed')", 70),
        ("OSError(5, 'Input/output error')", 70),
        ("ValueError('anything else')", 70),
    ],
)
def test_the_exit_status_distinguishes_corruption_from_a_failed_write(error: str, status: int) -> None:
    command = [sys.executable, "-c", END.format(error=error)]
    run = subprocess.run(command, check=False, capture_output=True, text=True, timeout=60)
    assert run.returncode == status
    assert "No space left" not in run.stderr or len(run.stderr.splitlines()) == 1
    assert ("corruption.md" in run.stderr.splitlines()[-1]) == (status == 3)
