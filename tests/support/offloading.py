"""Helpers for the tests of blob offloading."""

from __future__ import annotations

import json
import os
from contextlib import closing
from pathlib import Path
from typing import Any

import ZODB
from raftstorage.client import ClientStorage
from raftstorage.ops.cli import app
from typer.testing import CliRunner
from ZODB.blob import Blob


def run(*words: object, status: int = 0, answer: str | None = None) -> str:
    result = CliRunner().invoke(app, [str(word) for word in words], input=answer)
    assert result.exit_code == status, (result.output, result.exception)
    return result.stdout if "--json" in words else " ".join(result.output.split())


class Site:
    """A cluster, or an embedded database, and its blob store. Each read uses a new client with no cached blobs."""

    def __init__(self, addresses: str, directory: Path) -> None:
        self.addresses = addresses
        self.directory = directory
        self.store = directory / "store"
        self.options: dict[str, Any] = {}

    def open(self, name: str = "", **options: Any) -> closing[ZODB.DB]:
        options = {"blob_dir": self.directory / f"blobs-{os.urandom(4).hex()}", **self.options, **options}
        address = f"{self.addresses}/{name}" if name else self.addresses
        return closing(ZODB.DB(ClientStorage(address, consistency="linearizable", **options)))

    def write(self, name: str = "", **blobs: bytes) -> None:
        with self.open(name) as db, db.transaction() as connection:
            for key, data in blobs.items():
                with connection.root().setdefault(key, Blob()).open("w") as file:
                    file.write(data)

    def read(self, key: str, name: str = "", **options: Any) -> bytes:
        with (
            self.open(name, **options) as db,
            db.transaction() as connection,
            connection.root()[key].open() as file,
        ):
            return file.read()

    def blobs(self, command: str, *words: object, **options: Any) -> str:
        return run("blobs", command, self.store, "--cluster", self.addresses, *words, **options)

    def offload(self, *words: object) -> dict[str, Any]:
        return json.loads(self.blobs("offload", "--after", "0", "--json", *words))

    def objects(self) -> list[Path]:
        return sorted(self.store.glob("blobs/*/*/*"), key=lambda path: path.stat().st_size)

    def age_sweeps(self, by_store: int, by_leader: int = 0) -> None:
        """Backdate the records of all sweeps, by a number of seconds on each of the two clocks."""
        for path in self.store.glob("sweeps/*"):
            modified, (header, keys) = path.stat().st_mtime, path.read_bytes().split(b"\n", 1)
            path.write_bytes(b"%d\n" % (int(header) - 1000 * by_leader) + keys)
            os.utime(path, (0, modified - by_store))

    def files(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in self.store.rglob("*") if path.is_file()}
