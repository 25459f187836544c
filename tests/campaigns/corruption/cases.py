"""The cases of the campaign. Each returns its outcome, or raises AssertionError."""

from __future__ import annotations

import json
import random
import re
import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import product
from pathlib import Path
from typing import NamedTuple

import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client.backup.storage import BackupStorage

from tests.campaigns.corruption.application import Report, digest, open_database, read_items
from tests.campaigns.corruption.damage import DAMAGES, FILES
from tests.campaigns.corruption.site import CURRENT, ITEMS, TIMEOUT_SECONDS, Site
from tests.support.polling import wait_for
from tests.support.released import Release

#: The indexes of the damaged nodes. The first node leads.
VICTIMS = {"leader": [0], "follower": [1], "both": [0, 1], "single": [0]}
FINDERS = ("read", "verify", "start")
EXIT_CORRUPT, EXIT_IDENTITY, EXIT_FATAL = 3, 5, 70
#: How long the elections among three damaged nodes are counted.
ELECTION_WINDOW_SECONDS = 15
#: These commits fill more than the four memtables after which RocksDB compacts.
MAX_FILLER_COMMITS = 50


class Case(NamedTuple):
    nodes: int
    victims: list[int]
    run: Callable[[Site], str]


def must_keep_running(file: str, damage: str) -> bool:
    """Return whether only reads of items meet this damage. Other damage may stop a node that applies a commit."""
    return bool(FILES[file].item) and (file != "table" or damage in ("bit", "zeros", "eio"))


def replace_node(site: Site, i: int) -> None:
    if site.cluster.is_running(i):
        site.cluster.kill(i)
    site.cluster.lose_disk(i)
    site.cluster.start(i)


def wait_for_voters(site: Site) -> None:
    def has_all() -> bool:
        members = json.loads(site.run("member", "list", "--json").stdout or "{}").get("members", ())
        return {each["node_id"]: each["role"] for each in members} == {
            site.cluster.node_id(i): "voter" for i in range(3)
        }

    wait_for(has_all, "three voters", TIMEOUT_SECONDS, 1.0)


def wait_for_advice(site: Site, i: int, advice: str) -> None:
    wait_for(
        lambda: advice in str(site.status(i).problems), f"node {i + 1} to say {advice!r}", TIMEOUT_SECONDS, 0.3
    )


def check_intact(site: Site, victims: list[int]) -> None:
    """The cluster becomes healthy. Each victim survives `kill -9`, and then serves all data from its own disk."""
    site.wait_until_healthy()
    for i in victims:
        node_id = site.cluster.node_id(i)
        site.cluster.kill(i)
        site.cluster.start(i)
        assert site.cluster.node_id(i) == node_id, "the node has lost its identity"
        assert not site.list_unreadable(i), "the cluster was healthy, but a node has corrupt data"
    verified = site.run("verify")
    assert not verified.returncode, verified.stdout + verified.stderr
    site.check_application()


def check_backup(site: Site, location: Path) -> None:
    """A backup run succeeds, and has all data."""
    done = site.run("backup", location, "--all")
    assert not done.returncode, done.stdout + done.stderr
    with closing(ZODB.DB(BackupStorage(str(location)))) as db, db.transaction() as connection:
        read_items(connection.root.items, report := Report({}, {}, 0, [], []))
    assert report.digests == {name: digest(data) for name, data in ITEMS.items()}, "the backup is incomplete"


def check_stopped(site: Site, i: int, file: str, code: int) -> str:
    """The node has used the right exit code. Any other nodes keep serving, and a replacement heals the cluster."""
    expected = EXIT_IDENTITY if file == "node.json" else EXIT_CORRUPT
    is_read_error = (
        f"Input/output error: '{site.cluster.node_directory(i)}" in site.cluster.log_path(i).read_text()
    )
    assert code == expected or (code == EXIT_FATAL and is_read_error), f"the node exited with {code}"
    last_line = site.cluster.log_path(i).read_text().splitlines()[-1]
    assert code != EXIT_CORRUPT or "corruption.md" in last_line, last_line
    if len(site.cluster) > 1:
        site.check_application()
        replace_node(site, i)
        wait_for_voters(site)
        check_intact(site, [i])
    return f"exited with {code}"


def check_contained(site: Site, file: str, damage: str, item: str) -> str:
    """A single node serves all intact data, and remembers its finding after a restart."""
    unreadable = site.check_application(may_lack_data=True)
    if item and damage in ("bit", "eio"):  # a table's block holds several pages
        assert item in unreadable and len(unreadable) <= (15 if file == "table" else 1), unreadable
    assert not site.run("status").stdout.startswith("healthy")
    site.cluster.kill(0)
    if code := site.supervisor.start(0):
        assert not must_keep_running(file, damage), f"the node refused to restart, with {code}"
        return f"contained; at the restart, {check_stopped(site, 0, file, code)}"
    assert site.status(0).integrity.finding or not unreadable, "the restart has erased the finding"
    return f"contained, {len(site.check_application(may_lack_data=True))} unreadable"


def run_damage(file: str, damage: str, victims: list[int], finder: str, site: Site) -> str:
    cluster = site.cluster
    for i in victims if damage == "eio" else ():
        site.allow_read_errors(i)
    site.start()
    for i in victims:
        if finder == "start":
            cluster.stop(i)
        item = site.damage(i, file, damage)
        if finder == "start" and (code := site.supervisor.start(i)):
            return f"at the start, {check_stopped(site, i, file, code)}"
    # A deleted file may still be open, or have a second name. Then only `verify` can find the damage.
    is_found = finder == "read" and all(site.list_unreadable(i, [item]) for i in victims)
    assert is_found or finder != "read" or damage == "deleted", "the read did not reach the damage"
    is_found = is_found or site.run("verify").returncode != 0

    def is_settled() -> bool:
        if len(cluster) > 1:
            site.check_application()
        final = "would not start again|has no other node"
        statuses = {i: site.status(i) for i in victims}
        return all(
            not each.integrity.finding or re.search(final, str(each.problems))
            if each.node_id
            else site.supervisor.poll(i)
            for i, each in statuses.items()
        )

    wait_for(is_settled, "the repair", TIMEOUT_SECONDS, 2.0)
    results = [site.status(i).integrity for i in victims]
    # A start may compact.
    may_stop = not must_keep_running(file, damage) or (file, finder) == ("table", "start")
    for i in cluster.members:
        code, exits = site.supervisor.poll(i), site.supervisor.exits[i]
        assert not exits or (i in victims and may_stop), f"node {i + 1} exited with {exits}"
        if code:
            return check_stopped(site, i, file, code)
    if any(each.finding for each in results):
        if len(cluster) == 1:
            return check_contained(site, file, damage, item)
        assert file == "node.json", "the node does not repair itself"
        replace_node(site, victims[0])
        wait_for_voters(site)
        check_intact(site, victims)
        return "reported, and replaced as advised"
    check_intact(site, victims)
    assert all(len(each.repairs) <= 1 for each in results), "one fault needed several repairs"
    return "repaired" if all(each.repairs for each in results) else "cleared" if is_found else "harmless"


def run_pack(site: Site, victim: int) -> None:
    done = site.run("pack", "--days", "0")
    assert not done.returncode or len(site.cluster) == 1, done.stdout + done.stderr


def force_compaction(site: Site, victim: int) -> None:
    """Write new objects until RocksDB has enough tables to compact them, which stops the victim."""
    with open_database(site.cluster.addresses, site.cluster.certificates.writer, read_ahead=0) as db:
        for _ in range(MAX_FILLER_COMMITS):
            if site.supervisor.exits[victim]:
                return
            with db.transaction() as connection:
                connection.root.filler = [PersistentMapping(text=bytes(50_000)) for _ in range(80)]


def run_fatal_damage(damage: str, victim: int, find: Callable[[Site, int], None], site: Site) -> str:
    """Work that must not skip data meets a damaged table. One restart leads to the repair, or to containment."""
    if damage == "eio":
        site.allow_read_errors(victim)
    site.start()
    item, exits = site.damage(victim, "table", damage), site.supervisor.exits[victim]

    def is_settled() -> bool:
        assert not site.supervisor.poll(victim), f"the node stays down after {exits}"
        status = site.status(victim)
        return bool(status.integrity.repairs) or "has no other node" in str(status.problems)

    with ThreadPoolExecutor(1) as thread:
        finder = thread.submit(find, site, victim)
        wait_for(is_settled, "the repair", TIMEOUT_SECONDS, 0.3)
        finder.result()
    assert exits == [EXIT_FATAL], f"the node exited with {exits}"
    if len(site.cluster) == 1:
        return check_contained(site, "table", damage, item)
    check_intact(site, [victim])
    return "repaired"


def run_all_damaged(file: str, site: Site) -> str:
    """Each node loses another item. Leadership stays put, and clients and a backup get all data."""
    site.start()
    term = site.status(0).term
    for i, item in enumerate([site.damage(i, file, "bit", i) for i in range(3)]):
        assert site.list_unreadable(i, [item]), "the read did not reach the damage"
    end = time.monotonic() + ELECTION_WINDOW_SECONDS
    wait_for(lambda: site.check_application() or time.monotonic() > end, "the end of the window", interval=2.0)
    for i in range(3):
        wait_for_advice(site, i, "no intact node")
    elections = site.status(0).term - term
    assert elections <= 2, f"{elections} elections"  # leadership may reach each node before it has its finding
    check_backup(site, site.directory / "backup")
    return f"contained, {elections} elections"


def run_replacement(file: str, site: Site) -> str:
    """A follower is replaced before anything has noticed the leader's damage."""
    site.start()
    site.damage(0, file, "bit")
    replace_node(site, 1)
    wait_for_voters(site)
    assert not site.list_unreadable(1) and not site.status(1).integrity.repairs, "the damage has spread"
    wait_for(lambda: site.status(0).integrity.repairs, "the old leader's repair", TIMEOUT_SECONDS, 0.5)
    check_intact(site, [0])
    return "repaired"


def run_growth(file: str, site: Site) -> str:
    """A damaged single node grows to three nodes, which all report the damage before any read meets it."""
    site.start()
    item = site.damage(0, file, "bit")
    site.cluster.grow()
    site.cluster.grow()
    wait_for_voters(site)
    for i in range(3):
        wait_for_advice(site, i, "no intact node")
    assert item in site.check_application(may_lack_data=True), "the read did not reach the damage"
    return "contained on all three"


def list_cases() -> dict[str, Case]:
    cases = {}
    for file, damage, (role, victims), finder in product(FILES, DAMAGES, VICTIMS.items(), FINDERS):
        may_lose_quorum = role == "both" and (finder == "start" or not must_keep_running(file, damage))
        is_impossible = (finder == "read" and not FILES[file].item) or (finder, role) == ("start", "leader")
        if not (may_lose_quorum or is_impossible):
            run = partial(run_damage, file, damage, victims, finder)
            cases[f"{file}/{damage}/{role}/{finder}"] = Case(1 if role == "single" else 3, victims, run)
    finders = {"pack": run_pack, "compaction": force_compaction}
    for damage, role, finder in product(("bit", "eio"), ("leader", "follower", "single"), finders):
        run = partial(run_fatal_damage, damage, VICTIMS[role][0], finders[finder])
        cases[f"table/{damage}/{role}/{finder}"] = Case(1 if role == "single" else 3, VICTIMS[role], run)
    for file in (name for name, kind in FILES.items() if kind.item):
        cases[f"{file}/bit/all/read"] = Case(3, [0, 1, 2], partial(run_all_damaged, file))
        cases[f"{file}/bit/leader/replacement"] = Case(3, [0], partial(run_replacement, file))
        cases[f"{file}/bit/single/growth"] = Case(1, [0], partial(run_growth, file))
    return cases


def run_case(name: str, parent: Path, seed: int = 0, release: Release = CURRENT) -> str:
    """Run a case in a directory below `parent`, which is kept if the case fails."""
    case, directory = list_cases()[name], parent / name.replace("/", "_")
    with Site(directory, case.nodes, release, case.victims, random.Random(f"{name} {seed}")) as site:
        outcome = case.run(site)
        for i in (each for each in site.list_running() if not site.supervisor.exits[each]):
            assert "Traceback" not in site.cluster.log_path(i).read_text(), f"node {i + 1} has logged a traceback"
    # The check of a killed node can write files for another second.
    wait_for(lambda: shutil.rmtree(directory) or True, "the directory's removal", retry_on=(OSError,))
    return outcome
