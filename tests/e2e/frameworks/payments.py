"""A multi-process sample application. Each payment adds 1 to the balance of `ACCOUNT`.

A WSGI server can import it. Run as a program, it starts a worker pool and makes one payment per input line:

    python -m tests.e2e.frameworks.payments fork|spawn|forkserver|celery

The parent process opens and closes the database before the workers start. Each worker then opens it again.
"""

from __future__ import annotations

import multiprocessing
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import ZODB
from persistent import Persistent
from raftstorage.client import ClientStorage
from transaction.interfaces import TransientError


class Account(Persistent):  # type: ignore[misc]
    def __init__(self, owner: str) -> None:
        self.owner = owner
        self.balance = 0


def opened() -> Any:
    return ZODB.DB(ClientStorage(os.environ["ADDRESSES"], wait_timeout=60.0))


def look() -> None:
    db = opened()
    with db.transaction() as connection:
        assert connection.root()[os.environ["ACCOUNT"]].owner
    db.close()


_own: list[Any] = []


def pay(_: object = None) -> str:
    """Make one payment, and return the id of this process."""
    if not _own:
        _own.append(opened())
    while True:
        try:
            with _own[0].transaction() as connection:
                connection.root()[os.environ["ACCOUNT"]].balance += 1
            return f"process {os.getpid()}"
        except TransientError:  # conflict with another worker
            continue


def application(environ: dict[str, Any], start_response: Callable[..., object]) -> list[bytes]:
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [pay().encode()]


@contextmanager
def celery() -> Iterator[Callable[[], str]]:
    """Yield a function that makes a payment in one of Celery's prefork workers."""
    with tempfile.TemporaryDirectory() as directory:
        os.environ["CELERY_FOLDER"] = directory
        from tests.e2e.frameworks import payments_celery

        command = [
            sys.executable,
            "-m",
            "celery",
            "-A",
            "tests.e2e.frameworks.payments_celery",
            "worker",
            "--concurrency=2",
        ]
        with Path(directory, "log").open("wb") as log:
            worker = subprocess.Popen([*command, "--pool=prefork"], stdout=log, stderr=log)
        try:
            yield payments_celery.request_payment
        finally:
            worker.terminate()
            status = worker.wait(60)
            if status:
                sys.exit(Path(directory, "log").read_text())


@contextmanager
def pool(method: str) -> Iterator[Callable[[], str]]:
    """Yield a function that makes a payment in a multiprocessing pool."""
    with multiprocessing.get_context(method).Pool(2 if method == "fork" else 1) as workers:
        yield lambda: workers.map(pay, [0], 1)[0]
        workers.close()
        workers.join()


def main(kind: str) -> None:
    look()
    with celery() if kind == "celery" else pool(kind) as paid:
        for _ in sys.stdin:
            print(paid(), flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
elif "ACCOUNT" in os.environ and multiprocessing.parent_process() is None:
    look()
