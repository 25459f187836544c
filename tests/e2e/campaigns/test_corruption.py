"""A sample of the campaign `corruption`, and the manual's recovery of a blob, as printed."""

from __future__ import annotations

import os
import random
import re
import subprocess

import pytest
from ZODB.blob import Blob

from tests.campaigns.corruption.application import open_database
from tests.campaigns.corruption.cases import check_backup, run_case
from tests.campaigns.corruption.damage import damage_file, locate
from tests.campaigns.corruption.site import CURRENT, ITEMS, Site
from tests.support.commands import COMMAND, ForkedProcess, install_forking_command, run_command
from tests.support.manual import read_blocks
from tests.support.polling import wait_for

SAMPLE = (
    pytest.param("logged-blob/bit/both/read", marks=pytest.mark.nightly),
    "table/bit/follower/pack",
    pytest.param("table/zeros/leader/verify", marks=pytest.mark.thorough),
)
THOROUGH_SAMPLE = (
    "table/eio/leader/compaction",
    "table/bit/single/pack",
    "rocksdb-blob/truncated/follower/read",
    "manifest/zeros/follower/verify",
    "logged-blob/bit/single/read",
    "linked-blob/bit/leader/replacement",
    "linked-blob/bit/single/growth",
    "rocksdb-blob/bit/all/read",
)


@pytest.fixture(scope="module")
def templates(make_disk_directory):
    with make_disk_directory() as directory:
        yield directory


@pytest.mark.parametrize("name", SAMPLE)
def test_a_damaged_cluster_repairs_itself(templates, name):
    assert run_case(name, templates) == "repaired"


@pytest.mark.thorough
@pytest.mark.parametrize("name", THOROUGH_SAMPLE)
def test_damage_is_repaired_or_contained(templates, name):
    assert run_case(name, templates).startswith(("repaired", "contained"))


@pytest.mark.parametrize("is_backed_up", [True, pytest.param(False, marks=pytest.mark.thorough)])
def test_a_single_node_gets_a_blob_back_as_the_manual_says(templates, tmp_path, monkeypatch, is_backed_up):
    store_again, pack = read_blocks("operations/corruption.md", "On a single node")
    backup, key = tmp_path / "backup", str(tmp_path / "key")
    run_command("backup", "keygen", key, timeout=60).check_returncode()
    monkeypatch.setenv("RAFTSTORAGE_BACKUP_KEY_FILE", key)
    monkeypatch.setenv("PATH", install_forking_command(templates / "bin"))

    def run_printed(block):
        for name, value in {"OID": oid, "LOCATION": backup, "HOST:PORT": site.cluster.addresses}.items():
            block = block.replace(name, str(value))
        environment = os.environ | {"RAFTSTORAGE_TLS": str(site.cluster.certificates.operator)}
        return subprocess.run(["sh", "-ec", block], env=environment, stderr=subprocess.PIPE, text=True)

    def upload(data):
        with (
            open_database(site.cluster.addresses, site.cluster.certificates.writer) as db,
            db.transaction() as connection,
        ):
            connection.root.items = connection.root.items | {item: Blob(data)}

    with Site(templates / "recipe", 1, CURRENT, [0], random.Random(0)) as site:
        site.start()
        site.run("backup", backup, "--all").check_returncode()
        item = "recent image 0"
        data = ITEMS[item] if is_backed_up else os.urandom(100_000)
        if not is_backed_up:
            upload(data)
        damage_file(*locate(site.cluster.node_directory(0), "logged-blob", data, random.Random(0)), "bit")
        oid = re.search(r"object (?:0x)?([0-9a-f]+)", site.run("verify").stdout)[1]
        stuck = tmp_path / "new" if is_backed_up else backup
        access = "--cluster", site.cluster.addresses, "--tls", str(site.cluster.certificates.operator)
        job = site.enter_context(
            ForkedProcess(COMMAND, ["backup", str(stuck), "--all", "--follow", *access], log := tmp_path / "log")
        )
        site.callback(job.kill)
        wait_for(lambda: oid in log.read_text(), "the continuous backup to name the blob")

        stored = run_printed(store_again)
        if is_backed_up:
            assert not stored.returncode, stored.stderr
        else:
            assert "POSKeyError" in stored.stderr
            upload(ITEMS[item])
        site.check_application()
        assert site.status(0).integrity.finding

        run_printed(pack).check_returncode()
        if is_backed_up:
            check_backup(site, backup)  # as its continuous job would
        site.run("unsubscribe", stuck).check_returncode()
        site.wait_until_healthy()
        assert job.poll() is None
        job.kill()
        check_backup(site, stuck)
        site.cluster.kill(0)
        site.cluster.start(0)
        site.run("verify").check_returncode()
        site.check_application()
