"""What the jobs and `status` do when a backup of named databases, or one of its directories, is deleted."""

import json
import re
import shlex
import shutil
from contextlib import suppress
from pathlib import Path

import pytest
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.stores import BackupError
from raftstorage.ops.backups import single, writer
from raftstorage.ops.backups.backup_set import BackupSet
from raftstorage.ops.backups.image_prune import delete_orphaned_image
from raftstorage.ops.backups.job import BackupRemoved
from raftstorage.ops.backups.set_job import BackupSetJob

from tests.support.ledger import run
from tests.support.mock_bucket import Bucket, serve_bucket
from tests.unit.ops.backups.image_model import Site
from tests.unit.ops.backups.traffic import LOCATION

pytestmark = pytest.mark.integration


@pytest.fixture
def site(tmp_path):
    """The databases shop and blog have data, and the default database is empty."""
    with Site(tmp_path) as site:
        for label, name in enumerate(("shop", "blog"), 1):
            site.create(name)
            site.commit(label)
        site.back_up()
        yield site


def empty(location):
    for path in Path(location).iterdir():
        shutil.rmtree(path) if path.is_dir() else path.unlink()


def read_status(site, *options):
    return run("status", "--cluster", site.addresses, *options)


@pytest.mark.parametrize(
    ("owner", "step"),
    [
        (BackupSetJob, "_read_catalog"),
        (BackupSetJob, "_update_databases"),
        (writer._Run, "write"),
        (writer._Run, "copy_blob"),
        (BackupSetJob, "_publish_cut"),
    ],
)
def test_a_job_writes_nothing_into_its_emptied_backup_and_one_command_starts_anew(site, monkeypatch, owner, step):
    original, emptied = getattr(owner, step), []

    def empty_first(*arguments):
        if not emptied:
            emptied.append(empty(site.location))
        return original(*arguments)

    with BackupSetJob(BackupSet(open_store(site.location)), site.addresses, 30, stays_connected=True) as job:
        job.run()
        site.commit(1, "b", b"later")
        monkeypatch.setattr(owner, step, empty_first)
        for _ in range(2):
            try:
                assert job.run().errors
            except BackupError as error:
                assert "disappeared" in str(error)
        assert not list(Path(site.location).iterdir())
        (finding,) = json.loads(read_status(site, "--json"))["findings"]
        run(*shlex.split(finding["advice"].rpartition("raftstorage ")[2]))
        with pytest.raises(BackupRemoved):
            job.run()
    site.back_up()
    assert [len(each.subscribers) for each in site.catalog.list().databases] == [1, 1, 1]
    assert read_status(site).startswith("healthy")


@pytest.fixture
def mock_bucket(monkeypatch):
    with serve_bucket(bucket := Bucket()) as variables:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        yield bucket


@pytest.mark.parametrize("label", [0, 1], ids=["default", "named"])
def test_the_advice_starts_anew_in_a_bucket_emptied_during_a_segment(tmp_path, mock_bucket, monkeypatch, label):
    store, copy_blob = open_store(LOCATION), writer._Run.copy_blob

    def delete(prefix):
        for file in list(store.files(prefix)):
            store.remove(file.name)

    def empty_first(*arguments):
        delete("")
        return copy_blob(*arguments)

    with Site(tmp_path, LOCATION) as site:
        site.commit(site.create("shop"))
        with BackupSetJob(BackupSet(open_store(LOCATION)), site.addresses, 30, stays_connected=True) as job:
            job.run()
            site.commit(label, "b", b"later")
            with monkeypatch.context() as patch:
                patch.setattr(writer._Run, "copy_blob", empty_first)
                for _ in range(2):
                    with suppress(BackupError):
                        job.run()
        (finding,) = json.loads(read_status(site, "--json"))["findings"]
        run(*shlex.split(finding["advice"].rpartition("raftstorage ")[2]))
        refusal = run("backup", LOCATION, "--all", "--cluster", site.addresses, status=2)
        for folder in re.search(r"delete (.*) there", refusal)[1].split(", "):
            delete(folder)
        site.back_up()
        assert read_status(site).startswith("healthy")


@pytest.mark.parametrize("name", ["databases/shop.sql", f"databases/{'f' * 32}/BACKUP-999999999998.json"])
def test_no_advice_deletes_a_folder_that_has_more_than_a_job_can_leave(tmp_path, name):
    store = open_store(str(tmp_path))
    store.create(f"databases/{'0' * 32}/segments/left.zst", b"data")
    store.create(name, b"data")
    with pytest.raises(BackupError) as refused:
        Archive(store).require_usable_location()
    assert "delete " not in str(refused.value)


def test_a_backup_without_an_image_gets_no_warning_from_a_store_that_denies_missing_files(mock_bucket):
    mock_bucket.denies_missing_files = True
    assert delete_orphaned_image(BackupSet(open_store(LOCATION))) == []


def test_a_restore_prints_no_empty_default_database(site, tmp_path):
    text = run("restore", site.location, "--all", "--dir", tmp_path / "restored")
    assert "database shop:" in text and "database 1:" not in text


def test_summaries_describe_the_databases_with_data(site):
    run("pack", "--days", "0", "--cluster", f"{site.addresses}/shop")
    assert "database blog never packed" in read_status(site)
    run("pack", "--days", "0", "--cluster", f"{site.addresses}/blog")
    run(
        "backup",
        "try",
        site.location + "/databases/" + site.catalog.list().databases[1].id,
        "--cluster",
        f"{site.addresses}/blog",
    )
    text = read_status(site)
    assert "never packed" not in text and "restored in" not in text and "(default)" not in text
    site.back_up()
    assert "database 1 " not in run("backup", "try", site.location, "--image", "--cluster", site.addresses)
    text = read_status(site)
    assert "restored in" in text and "last base image saved" in text
    assert [each["name"] for each in json.loads(read_status(site, "--json"))["databases"]] == ["1", "blog", "shop"]


def test_a_test_restore_does_not_count_for_the_backup_that_has_replaced_its_own(site):
    site.commit(0)
    site.back_up()
    with single.try_restore(site.location, site.addresses, 30, {}):
        old = Archive(open_store(site.location)).manifest.backup
        empty(site.location)
        site.back_up()
    tried = {
        each.name.rpartition(" ")[2] for each in site.catalog.list().databases[0].subscribers if each.tested_at
    }
    assert tried == {old[:8]}


@pytest.mark.parametrize("is_dropped", [True, False])
@pytest.mark.parametrize("is_deleted", [True, False])
def test_a_run_deletes_only_an_image_with_a_database_whose_directory_was_deleted(site, is_dropped, is_deleted):
    site.save_image()
    root = Path(site.location)
    directory = root / "databases" / site.catalog.list().databases[2].id
    if is_dropped:
        site.drop(1)
        site.back_up()
    if is_deleted:
        shutil.rmtree(directory)
    (root / "images" / f"{'0' * 16}-{'0' * 16}").write_bytes(b"another test restore's upload")
    before, image = (
        set(root.rglob("*")),
        {root / name for name in site.list_image_files() if "0" * 16 + "-" not in name},
    )
    site.back_up()
    assert before - set(root.rglob("*")) == (image if is_deleted else set())
