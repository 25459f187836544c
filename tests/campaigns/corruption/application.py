"""The campaign's client. It has its own process, so that it can run an older release."""

from __future__ import annotations

import hashlib
import itertools
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import ZODB
from raftstorage.client import ClientStorage
from ZODB.blob import Blob

if TYPE_CHECKING:
    from tests.support.released import Release

COMMIT_INTERVAL_SECONDS = 0.1


class Report(NamedTuple):
    """What a client with empty caches has read, and how the writer has fared so far."""

    digests: dict[str, str]
    read_errors: dict[str, str]
    commits: int
    lost_commits: list[int]
    commit_errors: list[str]


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


@contextmanager
def open_database(addresses: str, tls: Path | str, **options: object) -> Iterator[ZODB.DB]:
    with tempfile.TemporaryDirectory() as blobs:
        storage = ClientStorage(
            addresses, tls=tls, blob_dir=blobs, consistency="linearizable", wait_timeout=60, **options
        )
        with closing(ZODB.DB(storage)) as db:
            yield db


class Application:
    """A process that commits until it is closed, and that reads all items on request."""

    def __init__(self, release: Release, addresses: str, tls: Path, directory: Path) -> None:
        with (directory / "application.log").open("w") as log:
            self._process = subprocess.Popen(
                [release.python, "-m", __name__, addresses, tls],
                env=os.environ | release.environment | {"TMPDIR": str(directory)},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        self._read_line()

    def _read_line(self) -> str:
        line = self._process.stdout.readline()
        assert line, "the application has failed; see application.log"
        return line

    def read_all(self) -> Report:
        print(file=self._process.stdin, flush=True)
        return Report(*json.loads(self._read_line()))

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()


def main(addresses: str, tls: str) -> None:
    acknowledged, errors, has_written = [], [], threading.Event()

    def write() -> None:
        # Reading ahead would put the items into the nodes' block caches, which would hide their damage.
        with open_database(addresses, tls, read_ahead=0) as db:
            for number in itertools.count():
                try:
                    with db.transaction() as connection:
                        connection.root.numbers.add(number)
                    acknowledged.append(number)
                except Exception as error:
                    errors.append(repr(error))
                has_written.set()
                time.sleep(COMMIT_INTERVAL_SECONDS)

    threading.Thread(target=write, daemon=True).start()
    assert has_written.wait(120), "the writer cannot open the database"
    print("ready", flush=True)
    for _ in sys.stdin:
        has_written.clear()
        has_written.wait()  # a stalled writer must show as an error
        report = Report({}, {}, len(expected := set(acknowledged)), [], errors)
        try:
            with open_database(addresses, tls) as db, db.transaction() as connection:
                report.lost_commits.extend(expected - set(connection.root.numbers))
                read_items(connection.root.items, report)
        except Exception as error:
            report.read_errors["the root"] = repr(error)
        print(json.dumps(report), flush=True)


def read_items(items: dict, report: Report) -> None:
    for name, item in items.items():
        try:
            data = Path(item.committed()).read_bytes() if isinstance(item, Blob) else item["text"]
            report.digests[name] = digest(data)
        except Exception as error:
            report.read_errors[name] = repr(error)


if __name__ == "__main__":
    main(*sys.argv[1:])
