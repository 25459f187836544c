"""A cluster that replicates from a backup matches the primary site, however the segments were rewritten."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest
from persistent.mapping import PersistentMapping
from raftstorage.client import Blob, ClientStorage, Database
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.stores import Unavailable
from raftstorage.client.cluster import Call, Cluster
from raftstorage.client.cluster.calls.admin import SiteRoleRefused, get_site_role
from raftstorage.client.cluster.calls.filling import begin_filling, read_fill_state
from raftstorage.ops.backups.job import open_backup_job
from raftstorage.ops.backups.prune import Retention, prune
from raftstorage.ops.connect.storages import normalize_site
from raftstorage.ops.sites.replicator import Replicator
from raftstorage.ops.sites.sources import BackupSource
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import next_tid, tid_to_seconds
from ZODB.POSException import ReadOnlyError, UndoError

from tests.support.ledger import run
from tests.unit.ops.backups.conftest import bucket, s3  # noqa: F401 - fixtures
from tests.unit.ops.sites.helpers import records

pytestmark = pytest.mark.integration


class BackedUpSite:
    def __init__(self, db: Database, directory: Path, secondary: Cluster) -> None:
        self.db, self.secondary, self.location, self._directory = (
            db,
            secondary,
            str(directory / "backup"),
            directory,
        )

    def change(self, name: str, value: object = None) -> bytes:
        """Set a value. None removes the value, which creates garbage."""
        with self.db.transaction() as connection:
            connection.root()[name] = value if value is None else PersistentMapping(value=value)
        return bytes(self.db.storage.lastTransaction())

    def back_up(self) -> None:
        with open_backup_job(Archive(open_store(self.location)), f"embedded:{self._directory}/site", 30.0) as run:
            run.run()

    def follower(self) -> Replicator:
        follower = Replicator(BackupSource(open_store(self.location)), self.secondary, f"backup:{self.location}")
        follower.begin()
        return follower

    def are_equal(self) -> bool:
        return records(self._directory / "site") == records(self._directory / "here")


@pytest.fixture
def site(tmp_path: Path, opened: Callable[[str], Cluster]) -> Iterator[BackedUpSite]:
    with open_database(f"embedded:{tmp_path}/site", blob_dir=str(tmp_path / "blobs")) as db:
        yield BackedUpSite(db, tmp_path, opened("here"))


def test_a_bucket_with_blobs_and_a_pack(
    site: BackedUpSite,
    bucket: str,  # noqa: F811
    tmp_path: Path,
    wait_for: Callable[..., object],
) -> None:
    site.location = bucket
    site.change("blob", Blob(b"blob"))
    site.change("garbage", 1)
    site.change("garbage")
    site.back_up()
    follower = site.follower()
    follower.catch_up()
    site.db.pack()
    last = site.change("late", 1)
    site.back_up()
    assert follower.catch_up(refresh=True) == last
    assert site.are_equal()
    assert get_site_role(site.secondary).caught_up_at / 1000 >= tid_to_seconds(last) - 0.001
    progress = Call("pack_progress", pb.PackProgress())
    wait_for(lambda: site.secondary.read(progress).pack.phase == "done", "the pack to finish")
    with open_database(f"embedded:{tmp_path}/here", blob_dir=str(tmp_path / "others")) as db:
        with db.connect().root()["blob"]["value"].open() as file:
            assert file.read() == b"blob"
        with pytest.raises(ReadOnlyError, match="replicates from a backup and"):
            db.run(lambda connection: connection.root().clear())


def test_random_order_of_backups_and_replication(site: BackedUpSite, rng: random.Random) -> None:
    """Backup runs merge segments, and the replicator is restarted in between."""
    site.back_up()
    follower, changes = site.follower(), [site.change("a", 0)]
    for number in range(120):
        step = rng.random()
        if step < 0.5:
            changes.append(site.change(rng.choice("abc"), rng.choice((number, None))))
        elif step < 0.6:
            with suppress(UndoError):
                site.db.undo(changes[-1])
        elif step < 0.7:
            site.back_up()
            site.db.pack()
        elif step < 0.85:
            site.back_up()
        else:
            follower = rng.choice((site.follower, lambda follower=follower: follower))()
            follower.catch_up()
    last = site.change("a", "a pack comes with the transaction behind it")
    site.back_up()
    assert follower.catch_up() == last
    assert site.are_equal()


def test_pruned_points_in_time_cannot_be_read(site: BackedUpSite, tmp_path: Path) -> None:
    site.change("a", 0)
    site.back_up()
    follower = site.follower()
    follower.catch_up()
    tids = [site.change(name, number) for number, name in enumerate("abab")]
    site.back_up()
    prune(Archive(open_store(site.location)), Retention(), tid_to_seconds(tids[-1]) + 2 * 86400)
    assert follower.catch_up() == tids[-1]
    with closing(ClientStorage(f"embedded:{tmp_path}/here")) as storage:
        assert storage.load(bytes(8)) == site.db.storage.load(bytes(8))
        assert storage.loadBefore(bytes(8), next_tid(tids[1])) is None, (
            "an earlier revision of the root must not exist"
        )


def test_source_switches_from_nodes_to_backup_and_back(
    site: BackedUpSite,
    opened: Callable[[str], Cluster],
) -> None:
    site.back_up()
    site.change("a", 1)
    live = Replicator(opened("site"), site.secondary, "there:1")
    live.begin()
    live.catch_up(refresh=True)
    with pytest.raises(Unavailable, match="has not reached transaction"):
        site.follower()
    site.change("a", 2)
    site.back_up()
    without_id = site.follower().catch_up()
    site.change("a", 3)
    live.begin()
    live.catch_up(refresh=True)
    assert site.are_equal()
    assert get_site_role(site.secondary).lineage.ids_differ_until == without_id


def test_missing_backup_and_backup_of_another_database(site: BackedUpSite, tmp_path: Path) -> None:
    with pytest.raises(Unavailable, match="no backup found"):
        site.follower()
    site.back_up()
    site.follower().catch_up()
    site.location = str(tmp_path / "other-backup")
    other = f"embedded:{tmp_path}/other"
    with open_database(other), open_backup_job(Archive(open_store(site.location)), other, 30.0) as run:
        run.run()
    with pytest.raises(SiteRoleRefused, match="backup of another database"):
        site.follower()


def test_source_address_syntax(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bucket: str) -> None:  # noqa: F811
    monkeypatch.chdir(tmp_path)
    assert normalize_site("raftstorage://a:1,b:2/") == normalize_site("a:1,b:2") == "a:1,b:2"
    assert normalize_site("backup:7441,b:2") == "backup:7441,b:2"
    assert normalize_site("backup:folder") == f"backup:{tmp_path}/folder"
    assert normalize_site(f"{bucket}/site/") == normalize_site(f"backup:{bucket}/site") == f"backup:{bucket}/site"
    for text in ("a", "raftstorage://a:1/?tls=/t"):
        with pytest.raises(ValueError, match="address"):
            normalize_site(text)


def test_a_replica_inherits_a_copy_of_which_the_backup_has_nothing(
    opened: Callable[[str], Cluster], tmp_path: Path
) -> None:
    primary, secondary, location = opened("primary"), opened("secondary"), str(tmp_path / "backup")
    begin_filling(primary)
    with open_backup_job(Archive(open_store(location)), primary.location, 30.0) as job:
        job.run()
    replicator = Replicator(BackupSource(open_store(location)), secondary, f"backup:{location}")
    replicator.begin()
    replicator.catch_up(refresh=True)
    assert read_fill_state(secondary).is_filling
    assert "has not finished" in run("promote", "--cluster", secondary.location, "--force", status=1)
