"""Cuts during a command, and right after it has succeeded. The kinds are generators, as in `node_cuts.py`.

Before the cuts during a command, one run without a cut shows which steps the command has.
"""

import itertools
import os
import shutil
import time
from datetime import UTC, datetime, timedelta

from raftstorage.client.storage.commit.restore import WINDOW_TRANSACTIONS
from ZODB.TimeStamp import TimeStamp

from tests.campaigns.power.oracle import Loss, read_ledger
from tests.campaigns.power.rig import Failure

HISTORY_DAYS, KEPT_DAYS, KEPT_WEEKS = 20, 2, 2
#: A prune deletes a file only after it has been obsolete for six hours.
AGE_SECONDS = 7 * 3600
#: The files that FileStorage and the next export rebuild.
EXPORT_HINTS = ("Data.fs.*",)


def _select_steps(steps, *words):
    return {name: count for name, count in steps.items() if any(word in name for word in words)}


# ---- Backups ----


def _check_backup(rig, location, **options):
    rig.run_command("backup", "verify", location)
    rig.check(f"backup:{location}", **options)


def after_backup(rig):
    """With odd numbers, the backup has more than 64 new blobs, which it syncs in another way."""
    location = rig.output / "new" / "backup"
    rig.start_nodes()
    while True:
        rig.write("many" if rig.number % 2 else "blobs", 3)
        rig.cut_after(location, "backup", location, *rig.cluster_options)
        _check_backup(rig, location)
        rig.recover()
        yield


def during_backup(rig):
    location = rig.output / "backup"
    command = ["backup", location, *rig.cluster_options]
    rig.start_nodes()
    rig.write("blobs", 3)
    steps = rig.count_steps(*command)
    while True:
        saved = rig.count_commits()
        rig.write("blobs", 3)
        rig.cut_during(steps, *command)
        _check_backup(rig, location, count=saved)
        rig.recover()
        steps = rig.count_steps(*command) or steps
        _check_backup(rig, location)
        yield


def _create_history(rig, days=HISTORY_DAYS, workload="blobs"):
    """Return an embedded database with a commit on each of the past days, and its backup. No cut touches them."""
    file, database, backup = rig.home / "Data.fs", f"embedded:{rig.home / 'history'}", rig.home / "backup"
    rig.run_client("write_history", file, days=days, workload=workload)
    rig.run_command("import", file, "--blob-dir", rig.home / "blobs", "--cluster", database)
    rig.run_command("backup", backup, "--cluster", database)
    return database, backup


def _list_kept_points(rig):
    """Return the points in time that the retention rule keeps now, each as its number of commits."""
    times = [TimeStamp(each.tid).timeTime() for each in read_ledger(rig.ledger)]
    now = datetime.now(UTC)
    monday = now.replace(hour=0, minute=0, second=0, microsecond=0) - timedelta(days=now.weekday())
    limits = [now - timedelta(days=KEPT_DAYS), *(monday - timedelta(weeks=age) for age in range(KEPT_WEEKS))]
    recent, *weekly = (sum(each <= limit.timestamp() for each in times) for limit in limits)
    return sorted({*weekly, *range(recent, len(times) + 1)})


def _prune_command(location):
    return ["backup", "prune", location, "--keep", f"{KEPT_DAYS}d,{KEPT_WEEKS}w"]


def _age_files(directory):
    for path in directory.rglob("*"):
        os.utime(path, (time.time(), path.stat().st_mtime - AGE_SECONDS))


def _prepare_prunes(rig):
    """Return a backup whose prune rewrites segments, and another whose prune deletes segments and blobs."""
    _, rewriting = _create_history(rig)
    deleting = shutil.copytree(rewriting, rig.home / "pruned")
    rig.run_command(*_prune_command(deleting))
    _age_files(deleting)
    return rewriting, deleting


def _copy_to_disk(rig, backup):
    location = shutil.copytree(backup, rig.create_directory() / "backup")
    rig.make_durable()
    return location


def _check_pruned(rig, location):
    rig.run_command("backup", "verify", location)
    rig.run_client("check_points", f"backup:{location}", counts=_list_kept_points(rig))


def after_prune(rig):
    backups = _prepare_prunes(rig)
    while True:
        location = _copy_to_disk(rig, backups[rig.number % 2])
        rig.cut_after(location, *_prune_command(location))
        _check_pruned(rig, location)
        yield


def during_prune(rig):
    """Cut a prune that rewrites (even numbers) or deletes. Each point that the rule keeps must restore."""
    backups = _prepare_prunes(rig)
    steps = [rig.count_steps(*_prune_command(_copy_to_disk(rig, each))) for each in backups]
    while True:
        location = _copy_to_disk(rig, backups[rig.number % 2])
        rig.cut_during(steps[rig.number % 2], *_prune_command(location))
        for count in _list_kept_points(rig):
            target, tid = rig.create_directory() / "restored", read_ledger(rig.ledger)[count - 1].tid
            rig.run_command("restore", location, "--dir", target, "--at", f"0x{tid.hex()}")
            rig.check(f"embedded:{target}", count=count, is_exact=True)
            shutil.rmtree(target)
        rig.run_command(*_prune_command(location))
        _check_pruned(rig, location)
        yield


# ---- Offloading ----


def _prepare_offload(rig):
    store = rig.output / "store"
    rig.cluster.options = ["--blob-store", store]
    rig.start_nodes()
    return store, ["blobs", "offload", store, *rig.cluster_options, "--after", 0, "--min-size", 1]


def _check_offloaded(rig, store):
    rig.recover()
    rig.run_command("blobs", "verify", store, *rig.cluster_options, "--read")


def after_offload(rig):
    store, command = _prepare_offload(rig)
    while True:
        rig.write("blobs", 3)
        rig.cut_after(store, *command)
        _check_offloaded(rig, store)
        yield


def during_offload(rig):
    store, command = _prepare_offload(rig)
    rig.write("blobs", 3)
    rig.run_command(*command)  # the first run has further steps, which claim the store
    rig.write("blobs", 3)
    steps = rig.count_steps(*command)
    while True:
        rig.write("blobs", 3)
        rig.cut_during(_select_steps(steps, "upload", "mark") if rig.number % 4 < 3 else steps, *command)
        _check_offloaded(rig, store)
        rig.run_command(*command)
        rig.check()
        if len({path.name for path in store.glob("blobs/*/*/*-*")}) < 4 * rig.count_commits():
            raise Failure("the repeated offload has not copied every blob")
        yield


# ---- Restores and exports ----


def _choose_restore_target(rig, variant):
    """Return a missing directory (even variants), or an empty one, which a restore fills in another way."""
    target = rig.create_directory() / "parent" / "restored"
    if variant % 2:
        target.mkdir(parents=True)
        rig.make_durable()
    return target


def _check_restored(rig, target):
    rig.check(f"embedded:{target}", is_exact=True)
    rig.verify(f"embedded:{target}")


def after_restore(rig):
    _, backup = _create_history(rig)
    while True:
        target = _choose_restore_target(rig, rig.number)
        rig.cut_after(target, "restore", backup, "--dir", target)
        _check_restored(rig, target)
        yield


def during_restore(rig):
    """A directory with an identity must be complete. Any other must not open as a database with data."""
    _, backup = _create_history(rig)
    steps = [rig.count_steps("restore", backup, "--dir", _choose_restore_target(rig, each)) for each in (0, 1)]
    while True:
        target = _choose_restore_target(rig, rig.number)
        command = ["restore", backup, "--dir", target]
        choices = steps[rig.number % 2]
        if rig.number % 4 == 1:
            choices = _select_steps(choices, "rename in _fill_directory")
        elif rig.number % 8 < 6:  # the other steps come while the node writes, as in other kinds
            choices = _select_steps(choices, "build_directory")
        rig.cut_during(choices, *command)
        if not (target / "node.json").exists():
            if any(target.glob("db*")) or (target / "log").exists():
                _require_refusal(rig, target)
            rig.run_command(*command)
        _check_restored(rig, target)
        yield


def _require_refusal(rig, target):
    try:
        rig.check(f"embedded:{target}")
    except Failure as failure:
        if "no node.json" not in str(failure):
            raise
        rig.notes["state"] = "the target was half filled, and could not be opened"
    else:
        raise Loss(f"the unfinished restore in {target} was opened as a database")


def during_cluster_restore(rig):
    """Cut a restore into a new database of a running cluster."""
    _, backup = _create_history(rig, 2 * WINDOW_TRANSACTIONS, "icon")  # a shorter history fits in one window
    rig.start_nodes()

    def prepare(name):
        rig.run_command("database", "create", name, *rig.cluster_options)
        target = f"{rig.cluster.addresses}/{name}"
        return target, ["restore", backup, *rig.cluster_options, "--cluster", target]

    steps = rig.count_steps(*prepare("uncut")[1])
    for attempt in itertools.count():
        target, command = prepare(f"restored-{attempt}")
        rig.cut_during(steps, *command)
        rig.start_nodes()
        rig.notes["state"] = rig.run_client("check_unfinished_restore", target).strip()
        rig.run_command(*command)
        rig.check(target, is_exact=True)
        rig.verify(target)
        yield


def during_in_place_restore(rig):
    """Cut a restore that reverses one commit to all objects. It must be applied completely or not at all.

    Of four cuts, two aim at the restore's commit, one at any step, and one comes after its success.
    """
    backup = rig.home / "backup"
    rig.start_nodes()
    rig.write("blobs", 10)
    rig.write("records", 4)
    rig.run_command("backup", backup, *rig.cluster_options)
    point = f"0x{read_ledger(rig.ledger)[-1].tid.hex()}"
    command = ["restore", backup, "--at", point, *rig.cluster_options, "--in-place", "--yes"]
    rig.run_client("overwrite")
    steps = rig.count_steps(*command)

    def read_state(tid):
        return rig.run_client("check_in_place_restore", overwritten_at=tid).strip()

    while True:
        tid = rig.run_client("overwrite").strip()
        if rig.random.random() < 0.5:  # the restore must then upload the blobs
            rig.run_command("pack", "--days=0", *rig.cluster_options)
        if rig.number % 4 == 3:
            rig.run_command(*command)
            rig.cut()
        elif rig.number % 4 == 2:
            rig.cut_during(steps, *command)
        else:  # the nodes need time to receive, log and apply a commit of megabytes
            rig.cut_during(_select_steps(steps, "commit in"), *command, max_delays=(0.1, 0.3))
        rig.start_nodes()
        rig.notes["state"] = read_state(tid)
        if rig.notes.get("interrupted"):
            rig.run_command(*command)
        if read_state(tid) != "restored":
            raise Loss("an in-place restore succeeded, but the database is unchanged")
        rig.verify()
        yield


def _export_command(directory, database):
    return ["export", directory / "Data.fs", "--blob-dir", directory / "blobs", "--cluster", database]


def after_export(rig):
    """Export to a new file, and in every second cut of a series append to that file."""
    database = f"embedded:{rig.home / 'source'}"
    while True:
        directory = rig.create_directory()
        for _ in range(2):
            rig.write("blobs", 3, database)
            rig.cut_after(directory, *_export_command(directory, database), ignore=EXPORT_HINTS)
            rig.check(directory / "Data.fs", is_exact=True)
            yield


def during_export(rig):
    """A Data.fs that is not empty must be complete, and a repeated export must complete it."""
    database, _ = _create_history(rig)
    steps = rig.count_steps(*_export_command(rig.create_directory(), database))
    while True:
        directory = rig.create_directory()
        file, command = directory / "Data.fs", _export_command(directory, database)
        rig.cut_during(steps, *command)
        if file.exists() and file.stat().st_size:
            rig.check(file, is_exact=True)
        rig.run_command(*command)
        rig.check(file, is_exact=True)
        yield


# ---- Keys and certificates ----


def after_certs_init(rig):
    while True:
        directory = rig.create_directory() / "new" / "certs"
        rig.cut_after(directory, "certs", "init", "--dir", directory, ignore=["*lock"])
        rig.run_command("certs", "issue", "app", "--role", "writer", "--dir", directory)
        yield


def after_certs_issue(rig):
    """Issue a new certificate, and in every second cut of a series renew it."""
    directory = rig.output / "certs"
    rig.run_command("certs", "init", "--dir", directory)
    for attempt in itertools.count():
        name = f"db{attempt // 2}"
        rig.cut_after(directory / name, "certs", "issue", name, "--role", "peer", "--dir", directory)
        yield


def after_keygen(rig):
    while True:
        directory = rig.create_directory()
        rig.cut_after(directory, "backup", "keygen", directory / "key")
        yield
