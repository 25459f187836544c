"""The unusual states. Each is a generator function that receives the `World`.

The code before the `yield` runs first. Then the operation prepares itself, and then the code after the `yield`
injects the faults. Faults are injected into files and requests.
"""

from __future__ import annotations

import os
import shutil
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import pytest
from raftstorage.client.backup.manifest import blob_name
from raftstorage.proto.records import references
from raftstorage.proto.stores.interface import BACKUP_KEY_VARIABLE
from raftstorage.proto.tids import next_tid
from ZODB.Connection import TransactionMetaData
from ZODB.utils import p64

from tests.support.ledger import run
from tests.support.polling import wait_for
from tests.unit.ops.backups.object_store import Fault
from tests.unit.ops.safety.world import NAMES, SAVED, SHOP


class State(NamedTuple):
    """`set_up` runs before the databases get their versions. With `repeats`, the operation has run once before."""

    enter: Callable
    needs_bucket: bool = False
    nodes: int = 1
    set_up: Callable = lambda world: None
    repeats: bool = False


def ordinary(world):
    yield


def being_filled(world):
    """A copy into `shop` has stopped in packed history, with a reference to an object that has not arrived."""
    yield
    with closing(world.open_storage(world.address(SHOP))) as storage:
        (folder,), tid = references(storage.load(p64(0))[0]), next_tid(storage.lastTransaction())
        data = storage.load(folder)[0]
        (blob,) = references(data)
        storage.tpc_begin(transaction := TransactionMetaData(), tid, "p")
        storage.restore(folder, tid, data.replace(blob, p64(1 << 40)), "", None, transaction)
        storage.tpc_vote(transaction)
        storage.tpc_finish(transaction)


def being_filled_at_complete_state(world):
    """A copy into `shop` has stopped after an unpacked transaction, which repeats the latest version."""
    with closing(world.open_storage(world.address(SHOP))) as storage:
        tid = next_tid(storage.lastTransaction())
        data = storage.load(p64(0))[0]
        storage.tpc_begin(transaction := TransactionMetaData(), tid)
        storage.restore(p64(0), tid, data, "", None, transaction)
        storage.tpc_vote(transaction)
        world.versions[SHOP][storage.tpc_finish(transaction)] = world.current[SHOP]
    yield


def secondary_of_a_copy(world):
    """The operation runs on a secondary site that has inherited that state."""
    next(being_filled_at_complete_state(world))
    yield from secondary(world)


def diverged(world):
    """The node has gone back to a copy of its directory, so that `shop` has lost a transaction of its backup."""
    directory = world.nodes.options[1].directory
    world.nodes.stop(1)
    shutil.copytree(directory, world.directory / "older")
    world.nodes.start(1)
    world.write(SHOP, SAVED + 2)
    world.back_up()
    world.nodes.stop(1)
    shutil.rmtree(directory)
    (world.directory / "older").rename(directory)
    world.nodes.start(1)
    world.write(SHOP, SAVED + 3)
    yield


def failed_over(world):
    """The operation runs on a site that was promoted by force. It lacks a transaction of the backup of `shop`."""
    primary = world.nodes
    next(secondary(world))
    promoted, world.nodes = world.nodes, primary
    world.write(SHOP, SAVED + 2)
    world.back_up()
    primary.stop(1)
    world.nodes = promoted
    run("promote", "--all", "--cluster", promoted.addresses, "--force", "--gone", "--timeout", "2")
    world.write(SHOP, SAVED + 3)
    yield


def use_and_drop_name(world):
    """The backup also has a dropped database named `shop`, with a version that its successor never has."""
    world.catalog.create([SHOP])
    world.write(SHOP, 99)
    world.back_up()
    world.catalog.drop(SHOP, force=True)
    world.versions[SHOP].clear()


def encrypt_backup(world):
    run("backup", "keygen", key := world.directory / "key")
    world.enter_context(pytest.MonkeyPatch.context()).setenv(BACKUP_KEY_VARIABLE, str(key))


def restored_in_place(world):
    at = world.tid(SHOP, 2).hex()
    run("restore", world.backup, "--cluster", world.address(SHOP), "--in-place", "--at", at, "--yes")
    world.versions[SHOP][world.status(SHOP).last_tid] = world.current[SHOP] = 2
    yield


def secondary(world):
    """The operation runs on a secondary site that has caught up."""
    primary, world.nodes = world.nodes, world.start_cluster("secondary")
    world.catalog.create([SHOP])
    for name in NAMES:
        with world.connect(name, primary) as source:
            world.replicate(source, world.address(name, primary), name, world.nodes)
    yield


def corrupt_segment(world):
    """One byte has changed in each database's only segment. The databases still have that history."""
    yield
    for archive in map(world.archive, NAMES):
        (part,) = archive.manifest.parts
        with world.edit(archive.store, part.name) as data:
            data[40] ^= 1


def corrupt_after_pack(world):
    """The same after a pack, so that only the superseded segments have the history."""
    run("pack", world.nodes.addresses, "--all", "--days", "0")
    yield from corrupt_segment(world)


def missing_blob(world):
    """The backup has lost all blobs of `shop`."""
    yield
    archive, world.needs_history = world.archive(SHOP), True
    for digest, _ in archive.blobs():
        archive.store.remove(blob_name(digest))


def one_damaged(world):
    """The backup of `shop` has lost all its segments, and a pack has removed their history."""
    run("pack", world.address(SHOP), "--days", "0")
    yield
    store = world.archive(SHOP).store
    for file in store.files("segments/"):
        store.remove(file.name)


def lost_response(world):
    """The bucket executes each write and deletion, but the first response to it is an error."""
    yield
    seen = set()

    def choose_fault(request):
        key = request.path, request.headers.get("x-amz-content-sha256")
        if request.method in ("PUT", "POST") and key not in seen:
            seen.add(key)
            return Fault(500, "InternalError", is_executed=True)
        return None

    world.proxy.choose_fault = choose_fault


def refused_deletions(world):
    yield
    world.proxy.choose_fault = lambda request: Fault(403, "AccessDenied") if request.method == "DELETE" else None


def leader_change(world):
    """The leader stops at the operation's third request to the bucket, or at its start if it makes none."""
    yield
    leader, lock, requests = world.nodes.wait_for_leader(), threading.Lock(), []

    def stop_leader(request):
        with lock:
            requests.append(request)
            if len(requests) == 3:
                world.nodes.stop(leader)

    if world.operation.uses_stores:
        world.proxy.choose_fault = stop_leader
    else:
        world.nodes.stop(leader)


def wrong_clock(days, world):
    """A mock clock for the commands is wrong by `days`. The nodes and the stores have the right time."""
    yield
    world.is_clock_behind = world.is_run_held_back = days < 0
    clock = SimpleNamespace(**vars(time) | {"time": lambda: time.time() + days * 86400})
    patch = world.enter_context(pytest.MonkeyPatch.context())
    run("pack", "--help")  # commands are imported on demand
    for name, module in list(sys.modules.items()):
        if (
            name.startswith(("raftstorage.ops.", "raftstorage.client.backup."))
            and vars(module).get("time") is time
        ):
            patch.setattr(module, "time", clock)


def node_clock_ahead(world):
    """The only node's mock clock has jumped 400 days ahead. The commands and the stores have the right time."""
    yield
    world.is_run_held_back = True  # the run learns of the step, which moves its cutoff back
    node = world.nodes.nodes[1]
    node._clock.wall_clock = lambda: time.time() + 400 * 86400
    # The node checks its clock periodically, and its timer starts with its first client.
    engines = node.driver.databases.engines.values()
    with world.connect(SHOP):
        wait_for(lambda: all(each.state.periods.step.seconds for each in engines), "the step to be recorded")


def slow_store_clock(world):
    """The store has dated the backup's existing files two minutes too early. New files get the right time."""
    yield
    world.is_clock_behind = True
    for path in Path(world.backup).rglob("*"):
        os.utime(path, (dated := path.stat().st_mtime - 120, dated))


#: The keys are the columns of the table.
STATES = {
    "ordinary": State(ordinary),
    "filling": State(being_filled),
    "copying": State(being_filled_at_complete_state),
    "inherited": State(secondary_of_a_copy),
    "diverged": State(diverged),
    "in-place": State(restored_in_place),
    "secondary": State(secondary),
    "corrupt": State(corrupt_segment),
    "packed": State(corrupt_after_pack),
    "missing": State(missing_blob),
    "damaged": State(one_damaged),
    "lost": State(lost_response, needs_bucket=True),
    "locked": State(refused_deletions, needs_bucket=True),
    "leader": State(leader_change, needs_bucket=True, nodes=3),
    "ahead": State(partial(wrong_clock, 400)),
    "behind": State(partial(wrong_clock, -400)),
    "reused": State(ordinary, set_up=use_and_drop_name),
    "failover": State(failed_over),
    "encrypted": State(ordinary, set_up=encrypt_backup),
    "repeated": State(ordinary, repeats=True),
    "node-clock": State(node_clock_ahead),
    "store-clock": State(slow_store_clock),
}
