"""Tries each way to use a database in a new child process, for each kind of fork, and prints the outcomes as JSON.

    python fork_probe.py LOCATION transactions|methods|boundaries

A fork without hooks is a mock: `os.fork()` with RaftStorage's hooks switched off. A fork in C would hang whenever
another thread is taking the GIL. `tests/e2e/frameworks/test_forks.py` uses the real uWSGI. A child that has
its parent's pid is a mock too, because a PID namespace needs privileges.
"""

import inspect
import json
import logging.handlers
import multiprocessing
import os
import signal
import sys
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace

runs_hooks = True
register_at_fork = os.register_at_fork


def register_switchable_hook(**hooks):
    if sys._getframe(1).f_globals["__name__"].startswith("raftstorage"):
        hooks = {when: lambda hook=hook: runs_hooks and hook() for when, hook in hooks.items()}
    register_at_fork(**hooks)


os.register_at_fork = register_switchable_hook
fixed_pid = 0
getpid = os.getpid
os.getpid = lambda: fixed_pid or getpid()

import transaction  # noqa: E402
import ZODB  # noqa: E402
from persistent.mapping import PersistentMapping  # noqa: E402
from raftstorage import client  # noqa: E402
from raftstorage.client.storage.errors import OpenedBeforeFork  # noqa: E402
from ZODB.Connection import TransactionMetaData  # noqa: E402
from ZODB.persistentclass import PersistentMetaClass  # noqa: E402

#: Whether each fork runs the hooks, from the parent down to the process that uses the database.
FORKS = {
    "hooks": [True],
    "no hooks": [False],
    "no hooks, then hooks": [False, True],
    "hooks, then no hooks": [True, False],
}
TIMEOUT_SECONDS = 100


def run_in_child(work, hooks, after_fork=lambda: None):
    """Return the result of `work`, or the name of its exception. The child waits for `after_fork`."""
    global runs_hooks
    (wait, go), (read, write) = os.pipe(), os.pipe()
    runs_hooks = hooks[0]
    if (child := os.fork()) == 0:
        signal.alarm(TIMEOUT_SECONDS)
        os.read(wait, 1)
        try:
            outcome = run_in_child(work, hooks[1:]) if hooks[1:] else work()
        except Exception as error:
            outcome = type(error).__name__
        os.write(write, json.dumps(outcome).encode())
        os._exit(0)
    after_fork()
    os.write(go, b"1")
    status = os.waitpid(child, 0)[1]
    outcome = f"status {status}" if status else json.loads(os.read(read, 10_000))
    for descriptor in (wait, go, read, write):
        os.close(descriptor)
    return outcome


def open_storage():
    if sys.argv[1] == "memory:":
        return client.MemoryStorage()
    return client.ClientStorage(sys.argv[1], consistency="latest", blob_dir="blobs")


def read(db):
    with db.transaction() as connection:
        return connection.root()["value"]


def write(db, value):
    with db.transaction() as connection:
        connection.root()["value"] = value
    return read(db)


def probe_transactions():
    """The parent has loaded the value "old" everywhere, and commits "new" after the fork."""
    zodb, reopening, wrapping = ZODB.DB(open_storage()), client.open(sys.argv[1]), client.open(open_storage())
    held = zodb.open(transaction.TransactionManager())
    held_by_open = reopening.connect(transaction.TransactionManager())
    databases = zodb, reopening, wrapping
    # An invalidated persistent class reloads itself immediately.
    with held.transaction_manager:
        held.root()["class"] = PersistentMetaClass("Class", (), {})
    delivering = ExitStack()

    def read_held(connection, boundary="begin"):
        getattr(connection.transaction_manager, boundary)()
        return connection.root()["value"]

    def use_own_storage():
        own = ZODB.DB(open_storage())
        outcomes = [write(own, "own"), run_in_child(partial(read, own), [True]), write(own, "still own")]
        own.close()
        return outcomes

    def commit_beside_held_connections():
        """The parent's connections are registered with the manager that the child's own connection uses."""
        for manager in (held.transaction_manager, held_by_open.transaction_manager):
            manager.abort()
            own = ZODB.DB(open_storage()).open(manager)
            with manager:
                own.root()["value"] = "own"
        return own.root()["value"]

    def close_all():
        for db in databases:
            db.close()
        return "closed"

    uses = {
        "pooled connection": partial(read, zodb),
        "pooled connection, explicit": lambda: read_held(zodb.open(transaction.TransactionManager(explicit=True))),
        "held connection, begin": partial(read_held, held),
        "held connection, abort": partial(read_held, held, "abort"),
        "held connection of open()": partial(read_held, held_by_open),
        "open(storage)": partial(read, wrapping),
        "close": close_all,
        "open(location)": partial(read, reopening),
        "own storage": use_own_storage,
        "own storage, inherited manager": commit_beside_held_connections,
    }

    def change():
        delivering.close()
        for db in databases:
            write(db, "new")

    outcomes = {}
    for name, use in uses.items():
        for kind, hooks in FORKS.items():
            assert [write(db, "old") for db in databases] + [*map(read, databases)] == ["old"] * 6
            assert [read_held(held), read_held(held_by_open)] == ["old"] * 2
            if use is commit_beside_held_connections:  # as if a thread were delivering invalidations at the fork
                delivering.enter_context(zodb._mvcc_storage._lock)
                delivering.enter_context(reopening._snapshots._lock)
            outcomes.setdefault(name, {})[kind] = run_in_child(use, hooks, change)
    close_all()
    return outcomes


def probe_methods():
    storage = open_storage()
    write(ZODB.DB(storage), "old")
    last = storage.lastTransaction()
    arguments = {
        "count": 1,
        "transaction": TransactionMetaData(),
        "oid": bytes(8),
        "oids": [bytes(8)],
        "version": "",
    }
    arguments |= {"other": storage, "unknown": SimpleNamespace(transaction_id=last, _participants=())}

    def call(name):
        if callable(result := getattr(storage, name)):
            parameters = inspect.signature(result).parameters.values()
            result = result(*(arguments.get(each.name, last) for each in parameters if each.default is each.empty))
        if inspect.isgenerator(result):
            list(result)
        return result if isinstance(result, bool) else "returned"

    members = {
        member: member.fget.__name__ if isinstance(member, property) else member.__name__
        for name, member in inspect.getmembers(type(storage))
        if (name == "__len__" or name[0] != "_") and (inspect.isfunction(member) or isinstance(member, property))
    }
    outcomes = {
        name: {kind: run_in_child(partial(call, name), FORKS[kind]) for kind in ("hooks", "no hooks")}
        for name in members.values()
    }
    assert storage.lastTransaction() == last
    return outcomes


def run_with_equal_pid(work):
    global fixed_pid
    fixed_pid = getpid()
    try:
        return run_in_child(work, [True])
    finally:
        fixed_pid = 0


def run_in_process(work):
    global runs_hooks
    runs_hooks, context = True, multiprocessing.get_context("fork")
    results = context.SimpleQueue()
    child = context.Process(target=lambda: (signal.alarm(TIMEOUT_SECONDS), results.put(work())))
    child.start()
    child.join()
    return f"status {child.exitcode}" if child.exitcode else results.get()


def probe_boundaries():
    """A child passes transaction boundaries, and reads what its parent has loaded from two storages."""
    manager = transaction.TransactionManager()
    held = {"ZODB": ZODB.DB(open_storage()).open(manager), "open()": client.open(sys.argv[1]).connect(manager)}
    held["ZODB"].root()["item"] = PersistentMapping(value="loaded")
    manager.commit()
    held["open()"].db().storage.catch_up()
    manager.begin()
    items = {name: connection.root()["item"] for name, connection in held.items()}
    assert [item["value"] for item in items.values()] == ["loaded"] * 2
    logging.getLogger("raftstorage").addHandler(logged := logging.handlers.BufferingHandler(100))

    def read_item(item):
        try:
            return item["value"]
        except OpenedBeforeFork as error:
            assert "plain values" in str(error) and "TransactionManager" in str(error)
            return type(error).__name__

    def pass_boundaries(steps):
        for step in steps.split():
            manager.get()
            getattr(manager, step)()
        warnings = [each for each in logged.buffer if each.levelno >= logging.WARNING]
        return [*map(read_item, items.values()), len(warnings)]

    fork, bare = partial(run_in_child, hooks=[True]), partial(run_in_child, hooks=[False])
    kinds = {
        "hooks": fork,
        "no hooks": bare,
        "equal pid": run_with_equal_pid,
        "multiprocessing": run_in_process,
    }
    nested_kinds = {
        "multiprocessing, then hooks": lambda work: run_in_process(partial(fork, work)),
        "multiprocessing, then no hooks": lambda work: run_in_process(partial(bare, work)),
        "multiprocessing twice": lambda work: run_in_process(partial(run_in_process, work)),
        "hooks, then multiprocessing": lambda work: fork(partial(run_in_process, work)),
        "no hooks, then multiprocessing": lambda work: bare(partial(run_in_process, work)),
    }
    table = dict.fromkeys(("", "begin", "commit commit", "abort", "commit begin"), kinds)
    table["commit commit"] = kinds | nested_kinds
    return {
        steps: {kind: run(partial(pass_boundaries, steps)) for kind, run in row.items()}
        for steps, row in table.items()
    }


if __name__ == "__main__":
    probes = {"transactions": probe_transactions, "methods": probe_methods, "boundaries": probe_boundaries}
    print(json.dumps(probes[sys.argv[2]]()))
