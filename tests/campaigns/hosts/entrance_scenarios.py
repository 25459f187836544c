"""The campaign's scenarios for the ways in. One fault serves all ways concurrently, and yields a row for each."""

from __future__ import annotations

import json
import signal
import time
from collections import Counter

from raftstorage.proto.tids import tid_to_seconds

from tests.campaigns.hosts import history
from tests.campaigns.hosts.entrances import CALLERS, HAPROXY, WAYS
from tests.campaigns.hosts.lab import MAX_PAUSE_SECONDS, WRITERS_PER_WAY, Lab, Outcome
from tests.campaigns.hosts.scenarios import HUNG, SCENARIOS, Layout, Scenario, scenario

#: Runs of each command on each way in, during one fault.
DEFAULT_RUNS = 4
#: The commands start this long after the fault, when the cluster has had time to notice a stalled disk.
SETTLE_SECONDS = 7.0
#: How far the clock of a tid may differ from this process's conversion of a monotonic time.
CLOCK_TOLERANCE_SECONDS = 0.05
CROWD_SIZE, CROWD = 40, "crowd"
#: A client needs one TLS handshake for its session, and two more if the leader is behind a relay.
MAX_HANDSHAKES_PER_CLIENT = 4

FAULTS = {
    "killed": lambda lab, node: lab.signal(node, signal.SIGKILL),
    "hung": lambda lab, node: lab.signal(node, signal.SIGSTOP),
    "partitioned": lambda lab, node: lab.hosts.drop([node], lab.nodes),  # every way in still leads to the node
    "lagging": lambda lab, node: lab.set_knob(node, sync_ms=HUNG),
}


def find_error(run: dict, leader: int, healthy: set[int], committed_at: float) -> str:
    """Return what is wrong with one run of a command while one of three nodes has a fault, or "".

    The last commit that was acknowledged before the run began at `committed_at`, in seconds since 1970.
    """
    try:
        result = json.loads(run["output"])
    except ValueError:
        return f"printed no result: {run['errors'][-200:].strip()}"
    if run["command"] == "status":
        nodes = {each["address"]: each["node_id"] for each in result["nodes"] if each["reachable"]}
        found = run["status"], result["health"], nodes.get(result["leader"]), healthy - {*nodes.values()}
        expected = 0, "degraded", leader, set()
    elif run["command"] == "member list":
        found = run["status"], result["leader_id"], [each["node_id"] for each in result["members"]]
        expected = 0, leader, [1, 2, 3]
    else:
        is_current = tid_to_seconds(bytes.fromhex(result["tid"])) >= committed_at - CLOCK_TOLERANCE_SECONDS
        verified = {each["node_id"] for each in result["nodes"] if each["done"] and not each["error"]}
        found = run["status"], is_current, verified, result["differences"]
        expected = 1, True, healthy, []
    return "" if found == expected else f"gave {found} instead of {expected}"


def check_ways(lab: Lab, victim: str) -> None:
    """Check the commands and the commits of each way while `victim` has a fault. Then check the recovery."""
    lab.skips_etcd = True
    time.sleep(SETTLE_SECONDS)
    others = [node for node in lab.nodes if node != victim]
    names = {way: f"{lab.outcome.name}-{way}" for way in WAYS}
    rounds = lab.runs.number or DEFAULT_RUNS
    for way in WAYS:
        lab.start_program(names[way], CALLERS[way], "run_commands", rounds, lab.runs.interval, way=way)
    for way in WAYS:
        lab.hosts.processes[names[way]].wait()
    leader = next((int(node[1:]) for node in others if lab.read_metric(node, 'role{role="leader"}')), 0)
    events, ended, to_wall_clock = (
        history.read_events(lab.directory),
        time.monotonic(),
        time.time() - time.monotonic(),
    )
    for way in WAYS:
        writers = [f"{way}-{number}" for number in range(WRITERS_PER_WAY)]
        cell = Outcome(f"{lab.outcome.name}, {way}")
        cell.pause = history.measure_pause(events, "count", writers, lab.fault_began, ended)
        if cell.pause > MAX_PAUSE_SECONDS * lab.time_scale:
            cell.shortfalls.append(f"writes paused for {cell.pause:.1f} s")
        runs = json.loads(lab.hosts.read_log(names[way]).splitlines()[-1])
        errors: Counter[str] = Counter()
        for run in runs:
            acknowledged = history.select(events, "write", "c1", 0, run["begin"])
            committed_at = max(each["begin"] for each in acknowledged) + to_wall_clock
            if error := find_error(run, leader, {int(node[1:]) for node in others}, committed_at):
                errors[f"{run['command']} {error}"] += 1
                lab.log(f"{cell.name}: {error}: {run}")
        cell.health = f"{len(runs) - errors.total()} of {len(runs)} runs right"
        cell.shortfalls += [f"{count} times: {error}" for error, count in errors.items()]
        lab.outcome.cells.append(cell)
    lab.watch(0)


def register(fault: str, role: str) -> None:
    def run(lab: Lab) -> None:
        victim = lab.leader if role == "leader" else lab.followers[0]
        FAULTS[fault](lab, victim)
        check_ways(lab, victim)

    run.__doc__ = f"A {role} is {fault}. Clients and commands use each way in."
    SCENARIOS[f"ways-{fault}-{role}"] = Scenario(run, Layout(has_entrances=True))


for each_fault in FAULTS:
    for each_role in ("leader", "follower"):
        register(each_fault, each_role)


@scenario(has_crowd=True, has_entrances=True)
def ways_crowd(lab):
    """HAProxy and the leader are killed under forty clients of one process. HAProxy restarts after 1 s."""
    lab.skips_etcd = True
    writers = [f"{CROWD}-{number}" for number in range(CROWD_SIZE)]

    def wait_for_commits(seconds):
        since = time.monotonic()

        def have_all_committed():
            events = history.read_events(lab.directory)
            return all(history.select(events, "count", each, since, float("inf")) for each in writers)

        lab.wait_until(have_all_committed, seconds, "all forty clients committed")

    lab.start_program(CROWD, CALLERS[HAPROXY], "run_counters", CROWD, CROWD_SIZE, way=HAPROXY)
    wait_for_commits(90)
    lab.hosts.kill(HAPROXY)
    lab.signal(lab.leader, signal.SIGKILL)
    lab.fault_began = time.monotonic()
    time.sleep(1)
    lab.entrances.start_balancer(HAPROXY)
    restarted = time.monotonic()
    wait_for_commits(60)
    events, cell = history.read_events(lab.directory), Outcome(f"{lab.outcome.name}, {CROWD_SIZE} clients")
    cell.pause = history.measure_pause(events, "count", writers, lab.fault_began, time.monotonic())
    if cell.pause > MAX_PAUSE_SECONDS * lab.time_scale:
        cell.shortfalls.append(f"writes paused for {cell.pause:.1f} s")
    first_commits = [history.select(events, "count", each, restarted, float("inf")) for each in writers]
    recovered = max(min((each["end"] for each in found), default=float("inf")) for found in first_commits)
    handshakes = len(history.select(events, "handshake", CROWD, lab.fault_began, recovered))
    cell.health = f"{handshakes} handshakes"
    if handshakes > MAX_HANDSHAKES_PER_CLIENT * CROWD_SIZE:
        cell.shortfalls.append(f"the clients started {handshakes} TLS handshakes")
    lab.outcome.cells.append(cell)
    lab.hosts.kill(CROWD)
    lab.watch(0)
