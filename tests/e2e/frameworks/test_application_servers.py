"""An application runs in common WSGI servers and process pools while the leader or daemon is killed."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import repeat
from pathlib import Path
from typing import Any

import pytest
import ZODB
from raftstorage.client import ClientStorage
from raftstorage.ops.local import LocalCluster, free_ports

from tests.e2e.frameworks.payments import Account
from tests.support.embedded import owner

ROOT = Path(__file__).parents[3]
GUNICORN = "gunicorn --bind {address} tests.e2e.frameworks.payments:application --worker-class"
#: Server commands, by account name. With preloading, a second worker is cheap.
SERVERS = {
    "gunicorn, sync, preload": f"{GUNICORN} sync --workers 2 --preload",
    "gunicorn, gthread": f"{GUNICORN} gthread --threads 2",
    "gunicorn, gevent": f"{GUNICORN} gevent",
    "gunicorn, gevent, preload": f"{GUNICORN} gevent --workers 2 --preload",
    "uwsgi": "uwsgi --http-socket {address} --master --processes 2 --enable-threads --no-orphans --die-on-term "
    "--need-app --module tests.e2e.frameworks.payments:application",
}
POOLS = ("fork", "spawn", "forkserver", "celery")
FAULT = re.compile(r"Traceback|Fatal|Abort|Segmentation|core dumped")


class ApplicationProcess:
    """The application, in a WSGI server or in a process pool that reads requests from standard input."""

    def __init__(self, command: list[str], account: str, addresses: str, log: Path, address: str) -> None:
        self.log = log
        self._address = address
        environment = os.environ | {"ADDRESSES": addresses, "ACCOUNT": account, "PYTHONPATH": str(ROOT)}
        with log.open("wb") as errors:
            self._process = subprocess.Popen(
                command,
                cwd=log.parent,
                env=environment,
                text=True,
                stdin=subprocess.PIPE,
                stdout=errors if address else subprocess.PIPE,
                stderr=errors,
            )

    def pay(self) -> str:
        if self._address:
            with urllib.request.urlopen(f"http://{self._address}/", timeout=90) as response:
                return str(response.read().decode())
        assert self._process.stdin is not None and self._process.stdout is not None
        print(file=self._process.stdin, flush=True)
        return self._process.stdout.readline()

    def serves(self) -> bool:
        with suppress(OSError):
            return self.pay().startswith("process ")
        assert self._process.poll() is None, self.log.read_text()
        return False

    def stop(self) -> int:
        if self._address:
            self._process.terminate()
        elif self._process.stdin is not None:
            self._process.stdin.close()
        return self._process.wait(90)

    def kill(self) -> None:
        self._process.kill()


def pay_on(
    addresses: str,
    servers: Mapping[str, str],
    kill: Callable[[], object],
    directory: Path,
    wait_for: Callable[..., Any],
) -> None:
    """Make a payment in all servers and pools concurrently, call `kill`, and make another payment."""
    names = [*servers, *POOLS]
    db = ZODB.DB(ClientStorage(addresses))
    with db.transaction() as connection:
        connection.root().update({name: Account(name) for name in names})
    ready, killed = threading.Semaphore(0), threading.Event()

    def run(name: str, port: int) -> int:
        address = f"127.0.0.1:{port}" if name in servers else ""
        command = [sys.executable, "-m", "tests.e2e.frameworks.payments", name]
        if address:
            program, *args = servers[name].format(address=address).split()
            command = [str(Path(sys.executable).parent / program), *args]
        application = ApplicationProcess(command, name, addresses, directory / f"{name}.log", address)
        try:
            wait_for(application.serves, f"{name} to serve", 200.0)
            ready.release()
            killed.wait()
            assert application.pay().startswith("process "), application.log.read_text()
            return application.stop()
        except BaseException:
            ready.release()
            application.kill()
            raise

    with ThreadPoolExecutor(len(names)) as threads:
        running = list(map(threads.submit, repeat(run), names, free_ports(len(names))))
        try:
            for _ in names:
                ready.acquire()
            kill()
        finally:
            killed.set()
        statuses = [one.result() for one in running]
    assert dict(zip(names, statuses, strict=True)) == dict.fromkeys(names, 0)
    with db.transaction() as connection:
        assert {name: connection.root()[name].balance for name in names} == dict.fromkeys(names, 2)
    db.close()
    assert not {name: found for name in names if (found := FAULT.search((directory / f"{name}.log").read_text()))}


def test_payments_continue_in_every_server_when_the_leader_is_killed(
    cluster: LocalCluster, tmp_path: Path, wait_for: Callable[..., Any]
) -> None:
    pay_on(cluster.addresses, SERVERS, lambda: cluster.kill(cluster.leader(30.0)), tmp_path, wait_for)


@pytest.mark.nightly
def test_payments_continue_in_a_shared_directory_when_the_daemon_is_killed(
    tmp_path: Path, wait_for: Callable[..., Any]
) -> None:
    directory = tmp_path / "database"

    def serving() -> int | None:
        """Return the pid of the directory's owner if that is the daemon."""
        found = owner(directory)
        return (
            found
            if found and b"raftstorage.node.embedded" in Path(f"/proc/{found}/cmdline").read_bytes()
            else None
        )

    def kill() -> None:
        os.kill(wait_for(serving, "the daemon to own the directory"), signal.SIGKILL)

    threadless = {"uwsgi": SERVERS["uwsgi"].replace("--enable-threads ", "")}
    pay_on(f"embedded:{directory}", SERVERS | threadless, kill, tmp_path, wait_for)
