"""A block-level clone does not take over a continuous backup. A mock clock lets the minutes pass."""

import shutil
from contextlib import ExitStack, closing
from unittest import mock

import pytest
import ZODB
from raftstorage.client import ClientStorage
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.errors import ClientDisconnected
from raftstorage.ops import retries
from raftstorage.ops.backups.job import open_backup_job

from tests.support.in_process import start_nodes
from tests.support.ledger import run, run_json
from tests.support.volumes import copy_volume
from tests.unit.node.databases import Hosting, read, write
from tests.unit.ops.backups.simulated_time import SimulatedTime

pytestmark = pytest.mark.integration

WAITING = "another copy of this cluster"


class Site(ExitStack):
    """A node with two databases, and a backup whose runs declare that they follow each other after `interval`."""

    def __init__(self, directory, clock):
        super().__init__()
        self.directory, self.backup, self.clock, self.interval = directory, directory / "backup", clock, "5s"
        self.original = self.enter_context(start_nodes(directory / "original", cluster_id="ab" * 16))
        Hosting(self.original).catalog.create(["blog"])
        self.edit(self.original, "before", "", "blog")

    def edit(self, nodes, text, *names):
        with Hosting(nodes) as hosting:
            for name in names:
                write(hosting.database(name), page=text)

    def back_up(self, nodes, status=0):
        options = "--cluster", nodes.addresses, "--all", "--expect-every", self.interval
        return run("backup", self.backup, *options, status=status)

    def clone(self, age, copy=copy_volume):
        """Take a snapshot, let the original's backup run `age` seconds later, and start the clone."""
        self.original.run(self.original.nodes[1].driver.flush())
        source, target = self.original.options[1].directory, self.directory / "clone"
        self.original.call(lambda: copy(source, target / "node-1"))
        self.back_up(self.original)
        self.clock.advance(age)
        self.back_up(self.original)
        return self.enter_context(start_nodes(target, cluster_id="ab" * 16))

    def read_backup(self, name="1"):
        target = self.directory / f"restored-{name}"
        run("restore", self.backup, "--dir", target, "--storage", name)
        with closing(ZODB.DB(ClientStorage(f"embedded:{target}"))) as db:
            return read(db)["page"]

    def open_job(self, nodes, **options):
        return open_backup_job(
            Archive(open_store(str(self.backup))), nodes.addresses, 30, expected_every=5, **options
        )


@pytest.fixture
def site(tmp_path, monkeypatch):
    with Site(tmp_path, SimulatedTime(monkeypatch, "2030-01-01")) as site:
        site.back_up(site.original)
        yield site


@pytest.mark.parametrize(
    ("unsaved", "by_original", "by_clone"),
    [((), (), ("", "blog")), ((), ("",), ("blog",)), ((), (), ()), (("", "blog"), (), ("", "blog"))],
    ids=[
        "the clone commits first",
        "in one of two databases",
        "nobody commits",
        "a snapshot right after a commit",
    ],
)
def test_the_backup_stays_with_the_original(site, unsaved, by_original, by_clone):
    site.edit(site.original, "unsaved", *unsaved)
    clone = site.clone(age=80)
    site.edit(site.original, "meanwhile", *by_original)
    site.back_up(site.original)
    site.edit(clone, "staging", *by_clone)
    files = set(site.backup.rglob("*"))
    assert WAITING in site.back_up(clone, status=1)
    assert set(site.backup.rglob("*")) == files
    assert WAITING in str(run_json("status", clone.addresses))
    site.edit(site.original, "production", "", "blog")
    site.back_up(site.original)
    assert (site.read_backup(), site.read_backup("blog")) == ("production", "production")


def test_a_restored_cluster_waits_while_the_original_runs_and_then_less_than_five_minutes(site):
    clone = site.clone(age=80)
    site.edit(clone, "restored", "")
    gone_at = site.clock.now + 400

    def sleep(seconds):
        site.clock.advance(100 if site.clock.now < gone_at else seconds)
        if site.clock.now <= gone_at:
            site.back_up(site.original)

    with mock.patch.object(retries, "time", mock.Mock(sleep=sleep)), site.open_job(clone, is_continuous=True):
        assert 120 < site.clock.now - gone_at < 300
    site.back_up(clone)
    assert WAITING not in str(run_json("status", clone.addresses))
    assert site.read_backup() == "restored"


@pytest.mark.parametrize("changed", [(), ("",)], ids=["idle", "busy"])
def test_a_job_that_dies_right_after_it_has_published_does_not_delay_its_successor(site, changed):
    publish = Archive.publish

    def publish_and_die(archive, change):
        number = archive.manifest.number
        publish(archive, change)
        if archive.manifest.number > number:  # a run's first call publishes nothing
            raise KeyboardInterrupt

    with site.open_job(site.original) as job:
        site.clock.advance(200)
        site.edit(site.original, "changed", *changed)
        with mock.patch.object(Archive, "publish", publish_and_die), pytest.raises(KeyboardInterrupt):
            job.run()
    assert WAITING not in site.back_up(site.original)


@pytest.mark.parametrize("changed", [(), ("",)], ids=["idle", "busy"])
def test_a_job_whose_reports_fail_does_not_delay_its_successor(site, changed):
    with site.open_job(site.original) as job:
        site.clock.advance(200)
        site.edit(site.original, "changed", *changed)
        with mock.patch("raftstorage.ops.backups.job.subscribe", side_effect=ClientDisconnected("a mock outage")):
            job.run()
    assert WAITING not in site.back_up(site.original)


def test_a_cluster_that_has_adopted_the_backup_does_not_wait(site):
    copy = site.clone(age=80, copy=shutil.copytree)
    site.edit(copy, "recovered", "")
    run("backup", "adopt", site.backup, "--yes", "--cluster", copy.addresses)
    site.back_up(copy)
    assert site.read_backup() == "recovered"


def test_an_original_that_waits_for_an_early_clone_says_so_and_continues_once_the_clone_stops(site):
    clone = site.clone(age=10)
    site.back_up(clone)
    site.clock.advance(80)
    site.back_up(clone)
    site.edit(site.original, "production", "")
    assert WAITING in site.back_up(site.original, status=1)
    assert WAITING in str(run_json("status", site.original.addresses))
    site.clock.advance(290)
    site.back_up(site.original)
    assert site.read_backup() == "production"


def test_an_idle_clone_does_not_stop_a_scheduled_backup(site):
    site.interval = "1h"
    site.back_up(site.original)
    clone = site.clone(age=3600)
    site.edit(site.original, "production", "")
    site.clock.advance(3600)
    site.back_up(clone)
    site.back_up(site.original)
    assert site.read_backup() == "production"


def test_the_advice_after_a_takeover_names_a_clone_and_leads_to_a_new_backup(site):
    clone = site.clone(age=10)
    site.edit(clone, "staging", "")
    site.back_up(clone)
    site.edit(site.original, "production", "")
    for text in (site.back_up(site.original, status=1), str(run_json("status", site.original.addresses))):
        assert text.index("clone") < text.index("restore the backup")
    old, site.backup = site.backup, site.directory / "new"
    site.back_up(site.original)
    run("unsubscribe", old, "--cluster", site.original.addresses)
    assert "another history" not in str(run_json("status", site.original.addresses))
    assert site.read_backup() == "production"
