"""No sequence of exports to two files and two blob directories costs a finished export its blobs."""

from __future__ import annotations

import random
import shutil
from contextlib import closing, suppress
from pathlib import Path

import pytest
import ZODB
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer.blob_directory import CLAIM_FILE
from raftstorage.ops.transfer.exporter import export_database
from raftstorage.ops.transfer.opening import open_source, open_target
from ZODB.blob import Blob
from ZODB.FileStorage import FileStorage


class Site:
    """A source in the current directory, and the blobs that each finished export must have."""

    def __init__(self) -> None:
        self.blobs: dict[int, bytes] = {}
        self.finished: dict[str, tuple[str, dict[int, bytes]]] = {}

    def commit(self) -> None:
        key = len(self.blobs)
        self.blobs[key] = b"blob %d" % key
        with closing(ZODB.DB("source.fs", blob_dir="source")) as db, db.transaction() as connection:
            connection.root()[key] = Blob(self.blobs[key])

    def export(self, name: str, directory: str, *, interrupt: bool = False) -> None:
        with suppress(InterruptedError):
            with open_source("source.fs", Path("source")) as source, open_target(name, Path(directory)) as target:
                vote = target.storage.tpc_vote

                def vote_or_fail(transaction):
                    vote(transaction)  # FileStorage deletes blobs only if it aborts after the vote
                    if interrupt and target.storage.dirty_oids:
                        raise InterruptedError

                target.storage.tpc_vote = vote_or_fail
                outcome = export_database(source, target)
            if not outcome.problems:
                self.finished[name] = directory, dict(self.blobs)

    def check(self) -> None:
        for name, (directory, expected) in self.finished.items():
            storage = FileStorage(name, blob_dir=directory, read_only=True)
            with closing(ZODB.DB(storage)) as db, db.transaction() as connection:
                found = {key: Path(blob.committed()).read_bytes() for key, blob in connection.root().items()}
            assert found == expected


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("os.sync", lambda: None)
    site = Site()
    site.commit()
    return site


@pytest.mark.parametrize("seed", range(4))
def test_finished_exports_keep_their_blobs(seed, site):
    choices = random.Random(seed)
    for _ in range(30):
        name, other = choices.sample(["a.fs", "b.fs"], 2)
        directory = choices.choice("xy")
        (action,) = choices.choices(
            ["commit", "export", "interrupt", "rename", "delete", "clear"], [3, 5, 3, 1, 1, 1]
        )
        print(action, name, directory)
        if action == "commit":
            site.commit()
        elif action in ("export", "interrupt"):
            is_new = not (Path(name).exists() or Path(f"{name}.part").exists())
            is_used = any(directory == used for used, _ in site.finished.values())
            with suppress(CommandError):
                site.export(name, directory, interrupt=action == "interrupt")
                assert not (is_new and is_used)
        elif action == "rename" and name in site.finished:
            Path(name).replace(other)
            Path(f"{other}.index").unlink(missing_ok=True)
            site.finished[other] = site.finished.pop(name)
        elif action == "delete":
            Path(name).unlink(missing_ok=True)
            site.finished.pop(name, None)
        elif action == "clear":
            shutil.rmtree(directory, ignore_errors=True)
            site.finished = {key: value for key, value in site.finished.items() if value[0] != directory}
        site.check()


def test_an_aborted_export_keeps_the_blobs_that_it_found(site):
    site.export("a.fs", "x")
    site.commit()
    site.export("b.fs", "y")
    site.export("a.fs", "y", interrupt=True)
    site.check()


def test_an_export_replaces_a_damaged_blob_that_has_no_record_yet(site):
    site.export("a.fs", "x")
    site.commit()
    newest = max(Path("source").rglob("*.blob"))
    (leftover := "x" / newest.relative_to("source")).parent.mkdir()
    leftover.write_bytes(bytes(newest.stat().st_size))
    site.export("a.fs", "x")
    site.check()


def test_the_claim_ends_with_the_first_committed_blob(site):
    """Otherwise a killed export would leave a claim on the blobs of a usable file."""
    claims = []
    with open_source("source.fs", Path("source")) as source, open_target("a.fs", Path("x")) as target:
        target.store_transactions(
            source.transactions(), source, lambda: claims.append(Path("x", CLAIM_FILE).exists())
        )
    assert claims == [True, False]


def test_a_claim_that_an_older_release_has_left_does_not_cover_later_blobs(site):
    with open_target("a.fs", Path("x")):
        claim = Path("x", CLAIM_FILE).read_bytes()
    site.commit()
    site.export("a.fs", "x")
    Path("x", CLAIM_FILE).write_bytes(claim)
    Path("a.fs").rename("b.fs")
    with pytest.raises(CommandError, match="already has files"):
        site.export("a.fs", "x")
