"""Runs seeded imports, exports, packs and kills with two releases: `python -m tests.campaigns.moves.releases OLD`.

OLD is the Python interpreter of the earlier release. Each release copies the same source into its own database,
and exports that. Exit statuses, JSON and data must agree, apart from notes on what could not be checked.
The earlier release makes half of this release's killed copies.
"""

from __future__ import annotations

import json
import random
import signal
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import typer
import ZEO
import ZODB.config
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.ops.local import LocalCluster

from tests.campaigns.moves.commands import Release
from tests.support.edited_sites import edit_site, read_site, undo_last

KINDS = ("path", "section", "zeo", "zeo-zlib", "relstorage", "history-free")
SIDES = ("old", "new")


def create_source(kind: str, base: Path, stack: ExitStack) -> str:
    """Return the source's ZConfig section, with CACHE for a client's blob directory."""
    section = f"<filestorage>\npath {base}/Data.fs\nblob-dir {base}/blobs\n</filestorage>"
    if kind in ("relstorage", "history-free"):
        keys = f"keep-history {kind == 'relstorage'}\nblob-dir {base}/blobs\nshared-blob-dir true"
        return (
            f"%import relstorage\n<relstorage>\n{keys}\n<sqlite3>\ndata-dir {base}/db\n</sqlite3>\n</relstorage>"
        )
    if kind == "zeo-zlib":
        section = f"%import zc.zlibstorage\n<zlibstorage>\n{section}\n</zlibstorage>"
    if kind.startswith("zeo"):
        (host, port), stop = ZEO.server(storage_conf=section, threaded=True)
        stack.callback(stop)
        return f"<zeoclient>\nserver {host}:{port}\nblob-dir CACHE\n</zeoclient>"
    return section


def read_copies(directory: Path, address: str) -> list[Any]:
    """Return the transactions of one release's database, and the bytes of its exports."""
    files = [*directory.glob("out*.fs"), *directory.glob("out*.part"), *directory.glob("out*/**/*.blob")]
    with closing(ClientStorage(address, read_only=True)) as storage:
        found = [
            (each.tid, each.status, each.description, [(one.oid, one.data, one.blob) for one in each])
            for each in storage.iterator()
        ]
    return [found, {each.relative_to(directory): each.read_bytes() for each in files}]


class Sequence(ExitStack):
    def __init__(self, seed: int, addresses: str, releases: dict[str, Release], counts: Counter[str]) -> None:
        super().__init__()
        self.rng, self.releases, self.counts = random.Random(seed), releases, counts
        self.base, kind = Path(self.enter_context(tempfile.TemporaryDirectory())), KINDS[seed % len(KINDS)]
        self.addresses = {side: f"{addresses}/{side}{seed}" for side in SIDES}
        Catalog(addresses).create(f"{side}{seed}" for side in SIDES)
        section = create_source(kind, self.base, self)
        for directory in (self.base / side for side in SIDES):
            directory.mkdir()
            (directory / "Data.fs").symlink_to(self.base / "Data.fs")  # each release has its own receipt
            (directory / "source.conf").write_text(section)
        storage = ZODB.config.storageFromString(section.replace("CACHE", f"{self.base}/cache"))
        self.db = self.enter_context(closing(ZODB.DB(storage)))
        self.source = ["Data.fs", "--blob-dir", "../blobs"] if kind == "path" else ["source.conf"]
        self.current_share = self.rng.choice([0, 0, 0.8])
        edit_site(self.db, self.rng, 8)
        self.since = self.db.lastTransaction().hex()

    def run_on_both(self, *arguments: str, kill_after: int = 0) -> int:
        found, errors, only_old = [], [], kill_after and self.rng.random() < 0.5
        for side, address in self.addresses.items():
            command = *arguments, "--json", "--cluster", address
            result = self.releases["old" if only_old else side].run(
                self.base / side, *command, kill_after=kill_after
            )
            fields = json.loads(result.output.replace(address, "") or "{}") if arguments[0] != "pack" else {}
            fields["notes"] = [each for each in fields.get("notes", ()) if not each.startswith("could not check")]
            found.append((result.status, fields, read_copies(self.base / side, address)))
            errors.append(result.errors)
        assert found[0] == found[1], (arguments, [each[:2] for each in found], errors)
        assert "Traceback" not in errors[1], errors
        is_killed = result.status == -signal.SIGKILL
        outcome = f"killed ({'old' if only_old else 'each'} release)" if is_killed else f"status {result.status}"
        self.counts[f"{arguments[0]}: {outcome}"] += 1
        return result.status

    def copy(self, *arguments: str) -> int:
        options = self.rng.choice([[], [], ["--verify"], ["--no-verify"], ["--same-database"]])
        options += ["--current"] * (self.rng.random() < self.current_share)
        return self.run_on_both(*arguments, *options, kill_after=self.rng.choice([0, 0, 0, 0, 1, 3]))

    def step(self) -> None:
        rng = self.rng
        edit_site(self.db, rng, rng.randrange(5))
        if rng.random() < 0.3 and self.db.supportsUndo():
            undo_last(self.db)
        if rng.random() < 0.2:
            self.db.pack(time.time())
        if self.copy("import", *self.source) == 0:
            storage = ClientStorage(self.addresses["new"], read_only=True, blob_dir=f"{self.base}/read")
            with closing(ZODB.DB(storage)) as copy:
                assert read_site(copy) == read_site(self.db)
        if rng.random() < 0.2:
            self.run_on_both("pack", "--days", "0")
        if rng.random() < 0.6:
            name, since_share = rng.choice([("out", 0.1), ("out", 0.1), ("out-late", 0.7)])
            self.copy(
                "export", f"{name}.fs", "--blob-dir", name, *["--since", self.since] * (rng.random() < since_share)
            )


def main(old: str, seeds: int = 24, first: int = 0, steps: int = 8) -> None:
    counts: Counter[str] = Counter()
    with LocalCluster(1, start_timeout=120) as cluster, Release(old) as earlier, Release() as later:
        for seed in range(first, first + seeds):
            with Sequence(seed, cluster.addresses, {"old": earlier, "new": later}, counts) as sequence:
                for _ in range(steps):
                    sequence.step()
            print(f"seed {seed} agrees; so far:", dict(sorted(counts.items())), flush=True)


if __name__ == "__main__":
    typer.run(main)
