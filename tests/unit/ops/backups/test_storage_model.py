"""After random transactions, undos, packs and backup runs, every restorable point in time matches the database."""

from __future__ import annotations

import random
from contextlib import suppress
from pathlib import Path

import pytest
from persistent.mapping import PersistentMapping
from raftstorage.client import Blob, Database, UndoError
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.ops.backups.compaction import compact
from raftstorage.ops.backups.prune import Retention, prune
from raftstorage.ops.backups.writer import back_up
from raftstorage.proto.tids import tid_to_seconds

from tests.unit.ops.backups.comparison import check, digest

pytestmark = pytest.mark.integration


def change(db: Database, rng: random.Random) -> None:
    with db.transaction() as connection:
        container = connection.root()
        for _ in range(rng.randrange(3)):
            below = [value for value in container.values() if isinstance(value, PersistentMapping)]
            container = rng.choice(below) if below else container
        name = str(rng.randrange(4))
        match rng.randrange(4):
            case 0:
                container.pop(name, None)
            case 1:
                container[name] = Blob(rng.randbytes(rng.choice((0, 10, 300_000))))
            case _:
                container[name] = PersistentMapping(text="x" * rng.randrange(300))


def act(db: Database, rng: random.Random) -> None:
    match rng.randrange(12):
        case 0:
            db.pack()
        case 1:
            db.pack(collect=False)
        case 2:
            log = db.undo_log(0, 4)
            if log:
                with suppress(UndoError):
                    db.undo(rng.choice(log).tid)
        case _:
            change(db, rng)


@pytest.mark.parametrize("number", range(6))
def test_each_point_in_time_matches_the_database(rng: random.Random, number: int, tmp_path: Path) -> None:
    location = f"{tmp_path}/backup"
    known: dict[bytes, str] = {}
    with open_database(f"embedded:{tmp_path}/data", blob_dir=tmp_path / "blobs") as db:
        for _ in range(60):
            act(db, rng)
            tid = db.storage.lastTransaction()
            if tid not in known:
                known[tid] = digest(db.storage, tid)
            if rng.random() < 0.3:
                archive = Archive(open_store(location))  # reopen the backup, as another process would
                back_up(archive, db.storage.cluster)
                if rng.random() < 0.7:
                    compact(archive)
        archive = Archive(open_store(location))
        back_up(archive, db.storage.cluster)
    found = check(location, known)
    assert tid in found
    tids = sorted(known)
    prune(archive, Retention(), tid_to_seconds(tids[len(tids) // 2]))
    left = check(location, known)
    assert {each for each in found if each > tids[len(tids) // 2]} <= left <= found
    prune(archive, Retention(), tid_to_seconds(tids[-1]) + 2 * 86400)
    assert check(location, known) == {tids[-1]}
