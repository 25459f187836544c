"""Cuts while nodes and clients work.

Each kind is a generator, which yields after it has made and checked one cut. The cuts of a series share their rig,
so the restart after one cut is the start of the next.
"""

import itertools

from tests.campaigns.power import unsynced_node
from tests.campaigns.power.cluster import NODES
from tests.campaigns.power.rig import POLL_SECONDS

#: A writer that only keeps the nodes busy pauses this long after each commit, to save CPU time.
WRITER_PAUSE_SECONDS = 0.1
CONTROL_TIMEOUT_SECONDS = 3
JOINT_DATABASES = ("second", "third")


def _cut_writer(rig, workload, commits, max_delay):
    rig.start_nodes()
    while True:
        rig.start_writer(workload, commits)
        rig.delay(max_delay)
        rig.cut()
        rig.recover()
        yield


def small(rig):
    return _cut_writer(rig, "small", 10, 0.2)


def blobs(rig):
    return _cut_writer(rig, "blobs", 2, 0.1)


def large(rig):
    return _cut_writer(rig, "large", 1, 0.4)


def unsynced_log(rig):
    """A control: cut after commits that the log has not synced. The check must report them as lost."""
    trigger = rig.home / "stop-syncing"
    rig.cluster.program = [unsynced_node.__name__, trigger]
    rig.start_nodes()
    rig.write("small", 5)
    trigger.touch()
    rig.write("small", 10)
    rig.cut()
    trigger.unlink()
    rig.recover()
    yield


def hung_node(rig):
    """A control: one node hangs when it starts after a cut. That must be a fault, although a majority works."""
    rig.start_nodes()
    rig.cut()
    *working, hung = NODES
    rig.start_nodes(working)
    rig.cluster.spawn([hung])
    rig.cluster.pause(hung)
    rig.timeout_seconds = CONTROL_TIMEOUT_SECONDS
    rig.recover()
    yield


def _cut_some(rig, choose_nodes, cut):
    """Cut some nodes while one writer runs throughout. `choose_nodes` gets the leader and the followers."""
    rig.start_nodes()
    while True:
        rig.start_writer(rig.random.choice(["small", "blobs"]), 2, pause=0.01)
        leader = rig.find_leader()
        nodes = choose_nodes(leader, rig.random.sample([i for i in NODES if i != leader], 2))
        rig.notes["nodes"] = ["leader" if i == leader else "follower" for i in nodes]
        rig.delay(0.05)
        cut(rig, nodes)
        rig.start_nodes()
        rig.wait_for_commits(2)
        rig.stop_writers()
        rig.recover()
        yield


def _cut_minority(rig, nodes):
    rig.cut_nodes(nodes, lambda: rig.wait_for_commits(5))


def _cut_majority(rig, nodes):
    """In half of the cuts, the third node then hangs, so that it cannot make up for what the others have lost."""
    (survivor,) = set(NODES) - set(nodes)
    rig.cut_nodes(nodes, lambda: rig.delay(1))
    if rig.number // 2 % 2 == 0:
        rig.cluster.pause(survivor)
        rig.start_nodes(nodes)
        rig.wait_for_commits(2)
        rig.cluster.resume(survivor)


def leader(rig):
    return _cut_some(rig, lambda leader, followers: [leader], _cut_minority)


def follower(rig):
    return _cut_some(rig, lambda leader, followers: followers[:1], _cut_minority)


def majority(rig):
    return _cut_some(rig, lambda leader, others: others if rig.number % 2 else [leader, others[0]], _cut_majority)


def joint(rig):
    """Cut commits that change three databases. With odd numbers, cut only the leader. The writer continues."""
    rig.start_nodes()
    for name in JOINT_DATABASES:
        rig.run_command("database", "create", name, *rig.cluster_options)
    partners = [f"{rig.cluster.addresses}/{name}" for name in JOINT_DATABASES]
    while True:
        rig.start_writer(rig.random.choice(["small", "blobs"]), 3, partners=partners)
        leader = rig.find_leader()
        rig.delay(0.1)
        if rig.number % 2:
            _cut_minority(rig, [leader])
            rig.stop_writers()
            rig.write("small", 1, partners=partners)  # so that the killed writer's last commit is decided
        else:
            rig.cut()
        rig.recover()
        rig.run_client("check_joint", partners=partners)
        for partner in partners:
            rig.verify(partner)
        yield


def _choose_directory(rig):
    return rig.cluster.node_directory(rig.random.choice(NODES))


def first_start(rig):
    """Cut while the nodes create their directories."""
    while True:
        sign = rig.random.choice(["lock", "node.json", "log/*", "db/*", "db/CURRENT"])
        has_sign = rig.watch_for_file(_choose_directory(rig), sign)
        rig.cluster.spawn(NODES)
        rig.wait(sign, has_sign)
        rig.delay(rig.random.choice([0.01, 0.1, 1.5]))
        rig.cut()
        rig.start_nodes()
        rig.write("small", 2)
        rig.recover()
        yield
        rig.cluster.wipe()
        rig.ledger.write_text("")
        rig.make_durable()


def restart(rig):
    """Cut a writer, and then twice while the nodes recover. Only the last of these cuts is counted."""
    rig.start_nodes()
    while True:
        rig.start_writer("linked")
        rig.delay(0.1)
        rig.cut()
        for _ in range(2):
            is_recovering = rig.watch_for_file(_choose_directory(rig), "db*/*")
            rig.cluster.spawn(NODES)
            rig.wait("a recovery", is_recovering)
            rig.delay(rig.random.choice([0.02, 0.3, 1.5]))
            rig.cut()
        rig.recover()
        yield


def shutdown(rig):
    """Cut while all nodes stop beside a writer. With odd numbers, only the leader stops, and hands over first."""
    rig.start_nodes()
    while True:
        rig.start_writer(rig.random.choice(["blobs", "records"]), 3)
        leader = rig.find_leader()
        moments = {
            "signal": lambda: True,
            "flush": rig.watch_for_file(rig.cluster.node_directory(leader), "db*/*.sst"),
            "exit": lambda: False,
        }
        moment = rig.notes["step"] = rig.random.choice(["signal", "flush", "flush", "exit"])
        rig.cut_shutdown([leader] if rig.number % 2 else NODES, moments[moment], 0.02)
        rig.recover()
        yield


def flush(rig):
    """Cut when RocksDB has just created a table."""
    rig.start_nodes()
    while True:
        rig.start_writer("records")
        rig.wait("a flush", rig.watch_for_file(_choose_directory(rig), "db*/*.sst"))
        rig.delay(0.1)
        rig.cut()
        rig.recover()
        yield


def compaction(rig):
    """Cut when a node has just deleted a log segment, which holds hard-linked blobs."""
    rig.cluster.options = ["--log-keep-mib", 1]
    rig.start_nodes()
    while True:
        log = _choose_directory(rig) / "log"
        oldest = min(log.glob("*.segment"))
        while not any(each > oldest for each in log.glob("*.segment")):
            rig.write("linked", 3)
        rig.start_writer("blobs", pause=WRITER_PAUSE_SECONDS)
        rig.wait("a compaction", lambda oldest=oldest: not oldest.exists())
        rig.delay(0.05)
        rig.cut()
        rig.recover()
        yield


def pack(rig):
    """Cut during a pack, beside a writer."""
    rig.start_nodes()
    while True:
        rig.write("blobs", 10)
        rig.start_writer("small", pause=0.01)
        requests = _count_pack_requests(rig)
        command = rig.spawn_command("pack", "--days=0", *rig.cluster_options)
        rig.wait("a pack", lambda: _count_pack_requests(rig) > requests or command.poll() is not None)  # noqa: B023
        rig.delay(0.2)
        rig.cut(command)
        rig.recover()
        rig.run_command("pack", "--days=0", *rig.cluster_options)
        rig.check()
        yield


def _count_pack_requests(rig):
    return sum(rig.cluster.log_path(i).read_bytes().count(b"pack requested") for i in NODES)


def erasure(rig):
    """Cut while a node replaces its files, beside a writer. The erasure must then succeed when it is repeated."""
    rig.start_nodes()
    while True:
        rig.write("linked", 3)
        rig.write("records", 2)
        rig.run_command("pack", "--days=0", *rig.cluster_options)
        rig.start_writer("small", pause=WRITER_PAUSE_SECONDS)
        sign = rig.notes["file"] = rig.random.choice(
            ["log/*.segment", "db*/*.linking", "db*/*.linking", "db*/*.blob"]
        )
        has_sign = rig.watch_for_file(_choose_directory(rig), sign)
        command = rig.spawn_command("erase", *rig.cluster_options)
        rig.wait(sign, lambda: has_sign() or command.poll() is not None, POLL_SECONDS / 10)  # noqa: B023
        rig.delay(0.2)
        rig.cut(command)
        rig.recover()
        rig.run_command("erase", *rig.cluster_options)
        rig.check()
        yield


def embedded_erasure(rig):
    """Cut at one step of an erasure. Its command runs the node, and so logs each sync, rename and deletion."""
    location = f"embedded:{rig.output / 'database'}"

    def prepare():
        rig.write("linked", 2, location)  # from another file system, so the blobs pass through the log
        rig.run_command("pack", "--days=0", location)

    prepare()
    steps = rig.count_steps("erase", location)
    while True:
        prepare()
        rig.cut_during(steps, "erase", location)
        rig.check(location)
        rig.verify(location)
        rig.run_command("erase", location)
        rig.check(location)
        yield


def snapshot(rig):
    """Cut while a node downloads a snapshot (even numbers), or switches to it. A series has only one cut."""
    *current, lagging = NODES
    rig.cluster.options = ["--snapshot-mib-per-second", 8, "--log-keep-mib", 0]
    rig.start_nodes()
    rig.write("blobs", 2)
    rig.cluster.kill(lagging)
    rig.write("linked", 4)
    missed = rig.read_status(rig.find_leader()).commit_index
    rig.start_writer("small", pause=WRITER_PAUSE_SECONDS)
    for i in current:
        rig.wait("a compaction", lambda i=i: rig.read_status(i).first_index > missed, interval=0.5)
    has_sign = rig.watch_for_file(
        rig.cluster.node_directory(lagging), "db-*" if rig.number % 2 else "incoming/files/*"
    )
    rig.cluster.spawn(NODES)
    rig.wait("a snapshot", has_sign)
    rig.delay(0.1 if rig.number % 2 else 0.3)
    rig.cut()
    rig.recover()
    yield


def embedded(rig):
    """Cut an embedded database. In every fourth cut, a second writer has made it start its daemon."""
    location, options = f"embedded:{rig.output / 'database'}", {"blob_dir": rig.output / "blobs"}
    while True:
        rig.start_writer("linked" if rig.number % 4 == 1 else "blobs", 2, location, **options)
        if rig.number % 4 == 0:
            rig.start_writer("small", 1, location, pause=0.01, **options)
            rig.wait("the daemon", lambda: len(rig.list_processes()) > 2)
            rig.wait_for_commits(10)
        rig.delay(0.1)
        rig.cut()
        rig.check(location, **options)
        rig.check(location)
        rig.verify(location)
        yield


def embedded_shutdown(rig):
    """Cut while an embedded database is closed, which flushes it and then drops its log."""
    location = f"embedded:{rig.output / 'database'}"
    steps = rig.count_steps(location, "blobs", spawn=rig.spawn_closing_writer)
    while True:
        rig.cut_during(steps, location, rig.random.choice(["blobs", "linked"]), spawn=rig.spawn_closing_writer)
        rig.check(location, is_exact=True)
        rig.verify(location)
        yield


def cache(rig):
    """Cut when a client has just saved its cache. With odd numbers, its blob directory is a shared one."""
    rig.start_nodes()
    for attempt in itertools.count():
        path = rig.output / f"cache-{attempt}"
        options = {"cache_path": path, "blob_dir": f"{path}-blobs", "shared_blob_dir": rig.number % 2 == 1}
        rig.start_writer("blobs", pause=WRITER_PAUSE_SECONDS, **options)
        rig.wait("a save of the cache", path.with_name(f"{path.name}-wal").exists)
        rig.delay(rig.random.choice([0.02, 1]))
        rig.cut()
        rig.recover()
        rig.write("small", 2)  # outdates the cache
        rig.check(**options)
        yield
