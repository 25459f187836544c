"""The fork server, which starts nodes and commands for the tests, has its modules loaded."""

import pytest

from tests.support.commands import run_command

pytestmark = pytest.mark.integration


def test_fork_server_preloads_its_modules() -> None:
    """multiprocessing ignores a failed preload, for example after a rename. Tests would only get slower."""
    code = "import sys; print('tests.support.preloaded' in sys.modules)"
    done = run_command("shell", "memory:", "--command", code, timeout=60)
    assert (done.returncode, done.stdout) == (0, "True\n"), done.stderr
