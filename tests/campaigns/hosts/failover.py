"""The campaign's scenarios that time elections, and those that must cause none.

An election's time is the longest commit of three clients that commit continuously.
"""

from __future__ import annotations

import random
import signal
import time
from collections.abc import Callable
from statistics import median

from tests.campaigns.hosts import history
from tests.campaigns.hosts.lab import CLIENTS, MAX_PAUSE_SECONDS, Lab, Outcome
from tests.campaigns.hosts.scenarios import scenario, wait_until_caught_up

DEFAULT_RUNS = 20
WRITERS, THINK_SECONDS = 3, 0.01
#: The targets for a killed leader: the median of the longest commits, and what at most one of them may exceed.
MAX_MEDIAN_SECONDS, OUTLIER_SECONDS = 0.2, 0.5
#: The median if the voter with the lowest id is unfit. When only it has the last entry, it campaigns late.
MAX_UNFIT_MEDIAN_SECONDS = 0.3


def wait_until_connected(lab: Lab) -> None:
    def is_connected() -> bool:
        return all(lab.read_metric(node, "peer_connected") == len(lab.nodes) - 1 for node in lab.nodes)

    lab.wait_until(is_connected, 60, "all nodes were connected")


def start_writers(lab: Lab) -> None:
    for client in CLIENTS:  # the campaign's other clients would compete for CPU time
        lab.signal(client, signal.SIGTERM)
    lab.start_program("writers", CLIENTS[0], "run_counters", "writer", WRITERS, THINK_SECONDS)
    wait_for_commits(lab, time.monotonic(), 60)


def wait_for_commits(lab: Lab, since: float, seconds: float = MAX_PAUSE_SECONDS) -> list[dict]:
    """Wait until each writer has completed a commit that began after `since`, and return all commits."""
    commits: list[dict] = []

    def have_all_committed() -> bool:
        commits[:] = [each for each in history.read_events(lab.directory) if each["operation"] == "count"]
        return len({each["client"] for each in commits if each["begin"] > since}) == WRITERS

    lab.wait_until(have_all_committed, seconds, "all writers committed")
    return commits


def time_elections(
    lab: Lab, name: str, fault: Callable[[str], None], prepare: Callable[[], None] = lambda: None
) -> list[float]:
    """Apply `fault` to each leader in turn. Add a row with the median, and return each run's longest commit."""
    longest = []
    for _ in range(lab.runs.number or DEFAULT_RUNS):
        prepare()
        leader = lab.find_leader()
        time.sleep(random.uniform(0.3, 0.4))
        began = time.monotonic()
        fault(leader)
        injected = time.monotonic()
        time.sleep(OUTLIER_SECONDS)  # polling would compete with the election for CPU time
        commits = [each for each in wait_for_commits(lab, injected) if each["end"] > began]
        longest.append(max(each["end"] - each["begin"] for each in commits))
        lab.expect(all(each["result"] == "ok" for each in commits), f"a commit failed with a {name}")
        lab.hosts.heal()
        lab.signal(leader, signal.SIGCONT)
        lab.start_node(leader)
        wait_until_connected(lab)
        wait_until_caught_up(lab, leader, 60)
    spread = f"median {median(longest):.2f} s, {min(longest):.2f} to {max(longest):.2f} s, {len(longest)} runs"
    lab.outcome.cells.append(Outcome(f"{name}: {spread}", median(longest)))
    lab.log(f"{name}: {[round(each, 2) for each in longest]}")
    return longest


@scenario(measures_pauses=True)
def failover_crash(lab):
    """The leader is killed many times. Its peers notice that, and do not wait for the election timeout."""
    start_writers(lab)
    longest = time_elections(lab, "killed leader", lambda node: lab.signal(node, signal.SIGKILL))
    outliers = sum(each > OUTLIER_SECONDS * lab.time_scale for each in longest)
    lab.expect(median(longest) <= MAX_MEDIAN_SECONDS * lab.time_scale, f"the median is {median(longest):.2f} s")
    lab.expect(outliers <= 1, f"{outliers} commits took more than {OUTLIER_SECONDS} s")


@scenario(measures_pauses=True, has_leader_zone=True)
def failover_unfit(lab):
    """The leader is killed many times, and the voter with the lowest id is outside the leader zone."""
    unfit, runs = lab.nodes[0], lab.runs.number or DEFAULT_RUNS

    def return_to_zone():
        if lab.find_leader() == unfit:
            lab.run_command("transfer-leader", "--to", 2)

    def are_logs_equal():
        return len({lab.read_metric(node, "last_index") for node in lab.nodes}) == 1

    start_writers(lab)
    longest = time_elections(lab, "killed leader", lambda node: lab.signal(node, signal.SIGKILL), return_to_zone)
    limit = MAX_UNFIT_MEDIAN_SECONDS * lab.time_scale
    lab.expect(median(longest) <= limit, f"the median is {median(longest):.2f} s")
    lab.hosts.kill("writers")  # under load, the unfit voter may rightly win with a longer log
    wins = 0
    for _ in range(runs):
        return_to_zone()
        lab.wait_until(are_logs_equal, 60, "all logs were equally long")
        lab.signal(leader := lab.find_leader(), signal.SIGKILL)
        time.sleep(OUTLIER_SECONDS)
        lab.wait_until(lab.find_leader, MAX_PAUSE_SECONDS, "a leader was elected")
        wins += lab.find_leader() == unfit
        lab.start_node(leader)
        wait_until_connected(lab)
    lab.outcome.cells.append(Outcome(f"equal logs: the unfit voter won {wins} of {runs} elections"))
    lab.expect(not wins, "the unfit voter won")


@scenario(measures_pauses=True)
def failover_silence(lab):
    """The leader is stopped or blackholed many times. Its peers must wait for the election timeout."""
    start_writers(lab)
    time_elections(lab, "stopped leader", lambda node: lab.signal(node, signal.SIGSTOP))
    time_elections(lab, "blackholed leader", lambda node: lab.hosts.drop([node], (*lab.nodes, CLIENTS[0])))


@scenario(measures_pauses=True, flags=("--tick-ms=25",))
def failover_short_ticks(lab):
    """The leader is stopped many times, with half of the default election timeout."""
    start_writers(lab)
    time_elections(lab, "stopped leader", lambda node: lab.signal(node, signal.SIGSTOP))


def reject_minority(lab: Lab) -> None:
    for node in lab.followers[: len(lab.nodes) // 2]:
        lab.hosts.reject(node, [lab.leader])
    lab.watch(4)
    lab.expect(lab.read_term() == lab.term, "a minority deposed the leader")


@scenario()
def minority_rejected(lab):
    """A firewall resets the connections between the leader and one follower, as if the leader had crashed."""
    reject_minority(lab)


@scenario(nodes=5)
def five_minority_rejected(lab):
    """The same for two followers of five nodes."""
    reject_minority(lab)


@scenario()
def rolling_restart(lab):
    """Each node in turn stops and starts again. Only the leader's handover may begin a new term."""
    for node in (*lab.followers, lab.leader):
        lab.signal(node, signal.SIGTERM)
        lab.hosts.processes[node].wait(60)
        lab.start_node(node)
        wait_until_connected(lab)
        wait_until_caught_up(lab, node, 60)
    lab.watch(0)
    lab.expect(lab.new_terms == 1, f"the restarts caused {lab.new_terms} new terms")
