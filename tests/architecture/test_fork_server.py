"""The fork server, which starts nodes and commands for the tests, runs programs as a new interpreter would."""

import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from tests.support.commands import install_forking_command, run_command
from tests.support.forks import ForkedPopen

pytestmark = pytest.mark.integration

PROGRAMS = {
    "input": "import os, sys; print(input(), sys.argv, os.getcwd(), os.environ['GIVEN'], 'PATH' in os.environ)",
    "status": "raise SystemExit(3)",
    "message": "raise SystemExit('refused')",
    "exception": "raise KeyError('missing')",
    "signal": "import os; os.kill(os.getpid(), 15)",
    "exit": "import atexit, threading; atexit.register(print, 2, end=''); threading.Timer(0, print).start()",
}


def test_fork_server_preloads_its_modules() -> None:
    """The server ignores a failed preload, for example after a rename. Tests would only get slower."""
    code = "import sys; print('tests.support.preloaded' in sys.modules)"
    done = run_command("shell", "memory:", "--command", code, timeout=60)
    assert (done.returncode, done.stdout) == (0, "True\n"), done.stderr


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_forked_program_behaves_like_a_new_interpreter(name, tmp_path) -> None:
    def run(kind):
        command, pipe = [sys.executable, "-c", PROGRAMS[name], "a b"], subprocess.PIPE
        with kind(command, stdin=pipe, stdout=pipe, stderr=pipe, cwd=tmp_path, env={"GIVEN": "1"}) as process:
            output, errors = process.communicate(b"typed\n", timeout=60)
        return process.returncode, output, errors.splitlines()[-1:]

    assert run(ForkedPopen) == run(subprocess.Popen)


def test_every_waiting_thread_gets_the_return_code() -> None:
    with (
        ForkedPopen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process,
        ThreadPoolExecutor() as pool,
    ):
        waits = [pool.submit(process.wait, 60) for _ in range(3)]
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(0.01)
        process.kill()
        assert [each.result() for each in waits] == [-signal.SIGKILL] * 3


def test_the_command_for_shells_ends_with_the_program_that_started_it(disk_directory, wait_for) -> None:
    path = install_forking_command(disk_directory)
    assert subprocess.run(["raftstorage", "unknown"], env={"PATH": path}, capture_output=True).returncode == 2
    command = ["raftstorage", "shell", "memory:", "-c", "import os, signal; print(os.getpid()); signal.pause()"]
    with subprocess.Popen(command, env={"PATH": path}, stdout=subprocess.PIPE) as program:
        pid = int(program.stdout.readline())
        program.kill()
    assert pid != program.pid
    wait_for(lambda: not psutil.pid_exists(pid), "the command to end")
