"""`promote --all --force` names each database that it leaves out, and the commands that it prints recover it."""

from __future__ import annotations

import json
import re
import shlex
from contextlib import ExitStack
from pathlib import Path

import pytest
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.ops.backups import cleanup
from raftstorage.ops.connect.storages import ClusterConnections
from raftstorage.ops.sites.promote_all import ClusterPromotion
from raftstorage.ops.sites.replicator import Replicator, reserve_as_secondary
from raftstorage.ops.sites.sources import open_backup_source

from tests.support.in_process import SECONDS
from tests.support.ledger import open_ledgers, read_entries, run, run_json

#: Each database is named after its state at the secondary site.
PRESENT = ("1", "replicated", "begun", "renamed")
MISSING = ("absent", "created", "reserved", "taken")


class Sites(ExitStack):
    """A primary whose databases each have their name as a ledger entry, its backup, and an empty cluster."""

    def __init__(self, start_cluster, backup):
        super().__init__()
        self.primary = start_cluster(1)
        self.north, self.south, self.backup = self.primary.addresses, start_cluster(1).addresses, backup
        self.open = self.enter_context(ClusterConnections("test", SECONDS, SECONDS)).open_cluster

    def fill(self, *names, from_backup=True):
        Catalog(self.north).create([*names, "empty"])
        with open_ledgers(self.north, "1", *names) as ledgers:
            for name in ledgers.databases:
                ledgers.transfer(name, name)
        run("backup", self.backup, "--cluster", self.north, "--all")
        self.sources = {
            name: f"backup:{each['location']}" if from_backup else f"{self.north}/{name}"
            for name, each in run_json("backup", "list", self.backup)["databases"].items()
        }
        self.follow(self.sources["1"], self.south).catch_up()

    def create(self, name):
        Catalog(self.south).create([name])
        return f"{self.south}/{name}"

    def follow(self, source, target):
        opened = open_backup_source(source) if source.startswith("backup:") else self.open(source)
        replicator = Replicator(opened, self.open(target), source)
        replicator.begin()
        return replicator

    def promote(self, *options):
        output = run("promote", "--cluster", self.south, "--all", "--force", "--gone", "--json", *options)
        return json.JSONDecoder().raw_decode(output)[0], output

    def read_backups(self, names):
        directories = [Path(self.sources[name].removeprefix("backup:")) for name in names]
        return {path: path.read_bytes() for each in directories for path in each.rglob("*") if path.is_file()}

    def take_advice(self, output, name):
        """Run the commands that `output` has for a database, and return the last command's target."""
        (advice,) = re.findall(f"database {name} is missing.*", output)
        for words in map(shlex.split, re.findall("`raftstorage (.*?)`", advice)):
            if words[0] == "follow":  # the command would never exit
                self.follow(words[1], words[-1])
            else:
                run(*words)
        return words[-1]


@pytest.fixture
def sites(start_cluster, tmp_path):
    with Sites(start_cluster, tmp_path / "the backup") as sites:
        yield sites


@pytest.mark.parametrize(
    "source",
    ["pruned backup", *(pytest.param(each, marks=pytest.mark.thorough) for each in ("backup", "cluster"))],
)
def test_each_database_is_promoted_or_named_with_commands_that_recover_it(sites, source, monkeypatch):
    sites.fill(*PRESENT[1:], *MISSING, from_backup=source != "cluster")
    sites.follow(sites.sources["replicated"], sites.create("replicated")).catch_up()
    sites.follow(sites.sources["begun"], sites.create("begun"))
    sites.follow(sites.sources["renamed"], sites.create("old-name")).catch_up()
    sites.create("created")
    reserve_as_secondary(sites.open(sites.create("reserved")), sites.sources["reserved"])
    sites.create("taken")
    with open_ledgers(sites.south, "taken") as ledgers:
        ledgers.transfer("another database", "taken")

    result, output = sites.promote()
    assert result["source_checked"]
    assert result["missing_databases"] == {name: sites.sources[name] for name in (*MISSING, "empty")}
    if source == "pruned backup":
        monkeypatch.setattr(cleanup, "GRACE_SECONDS", 0.0)
        before = sites.read_backups(MISSING)
        run("backup", sites.backup, "--cluster", sites.south, "--all", "--keep", "0d")
        run("backup", "prune", sites.backup, "--keep", "0d")
        assert sites.read_backups(MISSING) == before != {}
    locations = {name: f"{sites.south}/{name.replace('renamed', 'old-name')}" for name in PRESENT}
    locations |= {name: sites.take_advice(output, name) for name in MISSING}
    sites.take_advice(output, "empty")
    assert read_entries(f"{sites.south}/empty") == ()
    for name, location in locations.items():
        with open_ledgers(*location.split("/")) as ledgers:
            ledgers.transfer("later", *ledgers.databases)
        assert read_entries(location) == (name, "later")
    assert read_entries(f"{sites.south}/taken") == ("another database",)
    run("backup", sites.backup, "--cluster", sites.south, "--all")
    run("backup", "verify", sites.backup)


def test_a_replica_that_appears_during_the_promotion_is_named(sites, monkeypatch):
    def follow_first(*args):
        monkeypatch.undo()
        sites.follow(sites.sources["late"], sites.create("late"))
        return ClusterPromotion._promote_each(*args)

    sites.fill("late")
    sites.follow(sites.sources["empty"], sites.create("empty")).catch_up()
    monkeypatch.setattr(ClusterPromotion, "_promote_each", follow_first)
    result, output = sites.promote()
    assert list(result["missing_databases"]) == ["late"]
    assert "Run this command again" in output
    assert "late" in sites.promote()[0]["databases"]
    assert read_entries(f"{sites.south}/late") == ("late",)


def test_a_backup_that_starts_with_the_promotion_hides_no_database(sites, monkeypatch):
    def back_up_afterwards(*args):
        monkeypatch.undo()
        failures = ClusterPromotion._promote_each(*args)
        run("backup", sites.backup, "--cluster", sites.south, "--all")
        return failures

    sites.fill("absent")
    monkeypatch.setattr(ClusterPromotion, "_promote_each", back_up_afterwards)
    assert set(sites.promote()[0]["missing_databases"]) == {"absent", "empty"}


def test_a_database_is_named_although_all_replicas_were_promoted_before(sites):
    sites.fill("absent")
    run("promote", "--cluster", sites.south, "--force")
    assert set(sites.promote()[0]["missing_databases"]) == {"absent", "empty"}


@pytest.mark.parametrize("source", ["backup", pytest.param("cluster", marks=pytest.mark.thorough)])
def test_a_source_that_cannot_be_read_is_reported_as_unchecked(sites, source, tmp_path):
    sites.fill(from_backup=source == "backup")
    sites.backup.rename(tmp_path / "moved")
    sites.primary.kill(0)
    run("backup", "list", sites.backup, status=2)  # the manual's steps stop here
    result, output = sites.promote(*(["--without-backup"] if source == "backup" else []))
    assert (list(result["databases"]), result["source_checked"]) == (["1"], False)
    assert "could not check whether a database is missing" in output
