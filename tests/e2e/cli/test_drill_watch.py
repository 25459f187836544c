"""`drill watch` on real nodes: faults that the test causes, planted faults, and the manual's switchover."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import time
from contextlib import closing, suppress

import pytest
import ZODB
from raftstorage.client import ClientDisconnected, ClientStorage
from raftstorage.ops.cli import app
from raftstorage.ops.drills.objects import ROOT_KEY
from raftstorage.ops.local import free_ports
from raftstorage.proto import SOFTWARE_VERSION
from typer.testing import CliRunner

from tests.campaigns.systemd.manual import DRILLS
from tests.support.commands import COMMAND, ROOT, ForkedProcess, install_forking_command, run_command, run_python
from tests.support.manual import read_blocks
from tests.support.polling import wait_for

SECONDS = 120
THOROUGH = pytest.mark.thorough


class Watch(ForkedProcess):
    """A running `drill watch`."""

    def __init__(self, arguments, log):
        super().__init__(COMMAND, ["drill", "watch", "--yes", "--json", "--writers=1", *arguments], log)
        self.log = log

    def expect(self, text):
        wait_for(lambda: text in self.log.read_text() or self.poll() is not None, repr(text), timeout=SECONDS)
        assert text in self.log.read_text(), self.communicate()

    def interrupt(self):
        self.send_signal(signal.SIGINT)
        output, errors = self.communicate(SECONDS)
        print(errors, output)
        return json.loads(output)


@pytest.fixture
def start_watch(tmp_path):
    started = []

    def start(*arguments):
        started.append(watch := Watch(arguments, tmp_path / "watch.log"))
        watch.expect("ready: ")
        return watch

    yield start
    for watch in started:
        with watch:
            watch.kill()


def list_root_keys(addresses, **options):
    with closing(ZODB.DB(ClientStorage(addresses, consistency="linearizable", **options))) as db:
        return list(db.open().root())


def test_a_killed_leader_with_tls_and_a_named_database(start_cluster, start_watch, tmp_path):
    cluster = start_cluster(tls=True)
    tls, location, page = str(cluster.certificates.operator), f"{cluster.addresses}/drill", tmp_path / "page.html"
    run_command("database", "create", "drill", "--cluster", cluster.addresses, "--tls", tls, timeout=SECONDS)
    watch = start_watch("--cluster", location, "--tls", tls, "--html", str(page))
    assert list_root_keys(location, tls=tls) == [ROOT_KEY]
    cluster.kill(leader := cluster.leader(timeout=SECONDS))
    watch.expect(f"{cluster.address(leader)} is unreachable")
    watch.expect(f"the leader is now node {cluster.node_id(cluster.leader(timeout=SECONDS))}")
    cluster.start(leader)
    watch.expect(f"{cluster.address(leader)} is back")
    report = watch.interrupt()
    assert (watch.returncode, report["failures"], report["commits_lost"]) == (0, [], 0)
    assert report["faults"][0]["leader"]
    assert "no fault" not in str(report["warnings"])
    assert report["clusters"] == [
        {"location": location, "cluster_id": cluster.cluster_id, "versions": [SOFTWARE_VERSION]}
    ]
    assert f"{cluster.cluster_id} at {location}, version {SOFTWARE_VERSION}" in page.read_text()
    assert list_root_keys(location, tls=tls) == []
    assert not any(cluster.status(leader).last_tid), "the default database must stay empty"


def test_the_printed_rehearsal_fails_if_no_node_takes_over(start_cluster, start_watch):
    """One voter and a hot standby commit again only when systemd has restarted the voter."""
    printed = read_blocks(DRILLS, "Rehearse a failover with systemd")[0]
    (unit,) = (ROOT / "ops").rglob("raftstorage@.service")
    cluster = start_cluster(1)
    cluster.grow(learner=True)
    watch = start_watch("--cluster", cluster.addresses, *re.search("/drill (.*)--html", printed)[1].split())
    cluster.kill(0)
    time.sleep(int(re.search(r"RestartSec=(\d+)", unit.read_text())[1]))
    cluster.start(0)
    watch.expect("commits have resumed after")
    report = watch.interrupt()
    assert (watch.returncode, report["commits_lost"]) == (1, 0)
    assert any("writ" in each for each in report["failures"])


def test_fallbacks_during_an_outage_are_reported_and_pass(cluster, start_watch):
    watch = start_watch("--cluster", cluster.addresses, "--timeout=4")
    leader = cluster.leader(timeout=SECONDS)
    followers = [i for i in cluster.members if i != leader]
    with closing(ClientStorage(cluster.addresses, wait_timeout=6, consistency="linearizable")) as witness:
        for i in followers:
            cluster.kill(i)
        watch.expect("commits have paused")
        with pytest.raises(ClientDisconnected):
            witness.sync()  # outlasts the timeouts of the drill's clients
    cluster.start_all()
    watch.expect("commits have resumed after")
    report = watch.interrupt()
    assert report["failures"] == []
    assert 0 < report["latest_fallbacks"] < report["latest_reads"]
    assert report["commits_retried"] > 0


@THOROUGH
def test_a_cluster_that_stays_down_is_reported_as_not_checked(start_cluster, start_watch):
    cluster = start_cluster(1)
    watch = start_watch("--cluster", cluster.addresses, "--timeout=3")
    cluster.kill(0)
    report = watch.interrupt()
    assert (watch.returncode, report["ok"], report["commits_lost"]) == (1, False, None)
    assert "the commits were not checked" in report["failures"]
    assert report["faults"][0]["whole"] is None
    assert ROOT_KEY in str(report["warnings"])


@pytest.mark.parametrize(
    ("fault", "lines"),
    [
        ("none", ["warning: no fault was observed", "passed"]),
        ("lost", ["failed: commits lost: 1"]),
        ("doubled", ["failed: commits duplicated: 1"]),
        ("stale latest", ["latest reader 0 saw", "failed: stale or inconsistent reads"]),
        ("needless fallback", ["latest reader 0 saw", "failed: stale or inconsistent reads"]),
        pytest.param("stale linearizable", ["linearizable reader 0 saw"], marks=THOROUGH),
        ("crash", ["failed: the drill ended early: writer 0 died (1): RuntimeError: planted"]),
    ],
)
def test_a_planted_fault_has_its_line_in_the_report(shared_cluster, fault, lines):
    arguments = "drill", "watch", "--cluster", shared_cluster.addresses, "--yes", "--writers=1", "--duration=1"
    done = run_python("-m", "tests.e2e.cli.faulty_client", fault, *arguments, cwd=ROOT)
    print(done.stderr, done.stdout)
    assert [line for line in lines if f"\n{line}" not in done.stdout] == []
    assert (done.returncode, "passed" in done.stdout) == ((0, True) if fault == "none" else (1, False))
    assert "not checked" not in done.stdout
    assert list_root_keys(shared_cluster.addresses) == []


@pytest.mark.parametrize(
    ("suffix", "answer", "message"),
    [("", "yes\n", "not confirmed"), ("", "", "use --yes"), ("/typo", "typo\n", "there is no database 'typo'")],
)
def test_nothing_is_written_without_confirmation(shared_cluster, suffix, answer, message):
    leader = shared_cluster.leader(timeout=SECONDS)
    before = shared_cluster.status(leader).last_tid
    done = CliRunner().invoke(app, ["drill", "watch", "--cluster", shared_cluster.addresses + suffix], answer)
    assert done.exit_code
    assert message in done.stderr
    assert shared_cluster.status(leader).last_tid == before


@pytest.mark.nightly
def test_the_manuals_switchover_and_return(start_cluster, disk_directory, tmp_path):
    north, south = (
        start_cluster(1, tls=True, backup=str(disk_directory / "backup")),
        f"127.0.0.1:{free_ports(1)[0]}",
    )
    (create,) = read_blocks("operations/drills.md", "Give the drill its own database")
    watch, switch_over, switch_back = read_blocks(
        "operations/disaster-recovery.md", "Rehearse a switchover and return"
    )
    variables = {"north": north.addresses, "nodes": north.addresses, "south": south}
    variables["RAFTSTORAGE_TLS"] = str(north.certificates.operator)
    variables["PATH"] = install_forking_command(disk_directory / "bin")
    log, shells = tmp_path / "watch.log", []

    def start_shell(script, **options):
        options |= {"env": os.environ | variables, "cwd": tmp_path, "start_new_session": True, "text": True}
        shells.append(subprocess.Popen(["bash", "-ec", script], **options))
        return shells[-1]

    def wait_for_line(text):
        return f"until grep -qs '{text}' {log}; do sleep 0.1; done\n"

    try:
        node = f"--dir {disk_directory}/south --listen $south --tls {north.certificates.node}"
        start_shell(f"raftstorage serve {node} --follow $north --follow-all")
        # The forking command does not pass Ctrl-C on.
        watch = watch.replace("raftstorage drill", "exec python -m raftstorage drill").rstrip()
        first = start_shell(f"{create}{watch} --writers=1 <<< drill &> {log}")
        steps = wait_for_line("ready: "), switch_over, wait_for_line("site 2: the cluster accepts"), switch_back
        assert start_shell("".join(steps)).wait(2 * SECONDS) == 0
        first.send_signal(signal.SIGINT)
        assert first.wait(SECONDS) == 0
    finally:
        for shell in shells:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
            shell.wait()
        print(log.read_text())
    report = (tmp_path / "switchover.html").read_text()
    assert report.index("site 2: the cluster accepts writes") < report.rindex("site 1: the cluster accepts writes")
    assert report.count("Ran on cluster") == 2
    assert "Warning" not in report
