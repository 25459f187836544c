"""A single node with corrupt data serves everything else, and reports the finding until the data is intact."""

import errno
import json
import os
import shutil
import time
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
import ZODB
from raftstorage.client import ClientStorage, DataCorrupt
from raftstorage.node.datadir.integrity_record import PREVIOUS_DATABASE, RECORD_FILE
from raftstorage.node.engine.store.blob_files import LinkedBlobFiles
from raftstorage.node.recover import recover
from ZODB.blob import Blob
from ZODB.POSException import StorageError
from ZODB.serialize import referencesf

from tests.support.polling import wait_for
from tests.unit.node.integrity.site import IMAGES, PAGES, SECONDS, flip_bit

pytestmark = pytest.mark.integration
ALONE = "has no other node to repair it from"


def read_metric(site, name, **labels):
    return site.nodes.nodes[1].metrics.registry.get_sample_value(f"raftstorage_node_{name}", labels)


def test_a_corrupt_blob_in_the_log_fails_one_read_and_is_reported_across_a_restart(site):
    (segment,) = site.directory(1).glob("log/*.segment")
    place = site.damage(1, IMAGES[0])
    with site.open() as root:
        with pytest.raises(StorageError, match="corrupt"):
            root.images[0].committed()
        assert Path(root.images[1].committed()).read_bytes() == IMAGES[1]
    site.commit()
    wait_for(lambda: not segment.exists(), "the compaction of the log", SECONDS)
    site.restart(1)
    assert site.finding(1) and read_metric(site, "corrupt") == read_metric(site, "job_failing", task="verify") == 1
    site.wait_for_problem(1, ALONE)
    flip_bit(*place)
    assert site.verify(1).digest and not site.finding(1) and read_metric(site, "corrupt") == 0
    site.restart(1)
    assert not site.finding(1) and site.read_all() == (IMAGES, PAGES)


@pytest.mark.parametrize("suffix", [".kept", ".blob"])
def test_the_mark_clears_when_a_pack_has_removed_the_corrupt_blob(site, monkeypatch, suffix):
    if suffix == ".blob":
        monkeypatch.setattr(LinkedBlobFiles, "link_segment", lambda self, source: False)
        with site.open() as root:
            root.images = [Blob(each) for each in IMAGES]
        site.settle()
    assert site.damage(1, IMAGES[0])[0].suffix == suffix
    assert not site.verify(1).digest
    site.wait_for_problem(1, ALONE)
    assert not site.verify(1).digest  # a further report of the same blob must not block the pack
    with site.open() as root:
        root.images = [Blob(IMAGES[0]), *root.images[1:]]
    with site.open() as root:
        root()._p_jar.db().pack()
    site.wait_until_intact(1)
    assert site.read_all() == (IMAGES, PAGES)


def test_a_corrupt_table_is_not_compacted_and_the_other_records_stay_readable(site):
    site.damage(1, PAGES[30])
    assert not site.verify(1).digest
    for _ in range(6):  # more tables than RocksDB allows in its first level
        site.commit()
        site.settle()
    site.restart(1)
    site.wait_for_problem(1, ALONE)
    site.commit()
    with site.open() as root:
        assert [each["text"] for each in root.pages[:25] + root.pages[35:]] == PAGES[:25] + PAGES[35:]
        with pytest.raises(StorageError, match="corrupt"):
            root.pages[30]["text"]


def test_a_pack_is_refused_while_a_table_is_corrupt(site):
    place = site.damage(1, PAGES[30])
    assert not site.verify(1).digest
    with closing(ClientStorage(site.nodes.addresses, wait_timeout=3)) as storage:
        with pytest.raises(StorageError, match="cannot pack: the leader has found corrupt data"):
            storage.pack(time.time(), referencesf)
        flip_bit(*place)
        assert site.verify(1).digest
        storage.pack(time.time(), referencesf)


HARMS = {
    "flip": lambda path: flip_bit(path, 0),
    "truncate": lambda path: os.truncate(path, 9),
    "delete": Path.unlink,
}


@pytest.mark.parametrize("harm", HARMS)
@pytest.mark.parametrize("pattern", ["db/*.sst", "db/MANIFEST-*", "db/CURRENT", "node.json"])
def test_verify_finds_damage_that_the_running_node_does_not_read(site, pattern, harm):
    assert site.verify(1).digest  # fills the block cache
    HARMS[harm](max(site.directory(1).glob(pattern)))
    report = site.verify(1)
    assert report.problems and not report.digest and site.finding(1)


@pytest.mark.parametrize(
    "change", [{"format": 3}, {"node_id": 3}, {"cluster_id": "0" * 32}, {"instance": "0" * 32}]
)
def test_verify_finds_a_changed_identity_that_is_still_valid_json(site, change):
    file = site.directory(1) / "node.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | change))
    assert site.verify(1).problems and "node.json" in site.finding(1)


@pytest.mark.parametrize("harm", ["flip", "delete"])
def test_a_damaged_log_beside_an_intact_database_is_compacted(site, harm):
    HARMS[harm](max(site.directory(1).glob("log/*.segment")))
    assert "segment" in site.verify(1).problems[0]
    site.wait_until_intact(1)
    site.restart(1)
    assert site.read_all() == (IMAGES, PAGES) and not site.status(1).integrity.repairs


def test_a_missing_record_stays_a_finding_although_all_checksums_match(site):
    store = site.nodes.nodes[1].driver.databases.shared.store
    site.nodes.call(lambda: store.write([("records", max(store.scan("records", b""))[0], None)]))
    assert "is missing" in site.verify(1).problems[0]
    site.wait_for_problem(1, ALONE)


@pytest.mark.parametrize(("number", "is_finding"), [(errno.EIO, True), (errno.EMFILE, False)])
def test_a_read_error_that_passes_leaves_no_mark(site, monkeypatch, caplog, number, is_finding):
    with monkeypatch.context() as patch, site.open() as root:
        patch.setattr(LinkedBlobFiles, "read", Mock(side_effect=OSError(number, os.strerror(number))))
        with pytest.raises(StorageError):
            root.images[0].committed()
    assert ("found corrupt data" in caplog.text) == is_finding
    site.wait_until_intact(1)


def test_an_unreadable_mark_stays_until_a_check_has_a_result(site, monkeypatch):
    site.nodes.stop(1)
    (site.directory(1) / RECORD_FILE).write_bytes(bytes(40))
    with monkeypatch.context() as patch:
        patch.setattr("shutil.copyfile", Mock(side_effect=OSError(errno.ENOSPC, "full")))
        site.nodes.start(1)
        site.wait_for_problem(1, "cannot check its disk")
        assert "a new check has failed" in site.verify(1).problems[0] and site.finding(1)
    site.wait_until_intact(1)


@pytest.mark.parametrize("content", [IMAGES[0], PAGES[30]], ids=["blob", "table"])
def test_recover_reports_the_finding_and_keeps_it_with_the_previous_database(site, capsys, content):
    directory = site.directory(1)
    (segment,) = directory.glob("log/*.segment")
    kept = shutil.copytree(site.database(1), directory / PREVIOUS_DATABASE)
    files = {path: path.read_bytes() for path in kept.iterdir()}
    site.damage(1, content)
    site.verify(1)
    site.wait_for_problem(1, ALONE)
    wait_for(lambda: content in PAGES or not segment.exists(), "the compaction of the damaged log", SECONDS)
    site.nodes.stop(1)
    assert recover(directory, yes=True, as_json=True) == 0
    output = capsys.readouterr()
    assert json.loads(output.out)["corruption"] and "This node has found corrupt data" in output.err
    site.nodes.start(1)
    assert site.finding(1)
    site.wait_for_problem(1, ALONE)
    site.commit()
    assert {path: path.read_bytes() for path in kept.iterdir()} == files


@pytest.mark.parametrize("is_current", [False, True])
def test_an_undo_reports_a_lost_record(site, is_current):
    with closing(ZODB.DB(ClientStorage(site.nodes.addresses, wait_timeout=SECONDS))) as db:
        tids = []
        for number in range(3):
            with db.transaction() as connection:
                connection.root.number = number
            tids.append(db.lastTransaction())
        lost = tids[-1 if is_current else -2]
        store = site.nodes.nodes[1].driver.databases.shared.store
        site.nodes.call(lambda: store.write([("records", bytes(8) + lost, None)]))
        with pytest.raises(DataCorrupt), db.transaction() as connection:
            db.undo(lost, connection.transaction_manager.get())
    site.wait_for_problem(1, ALONE)
