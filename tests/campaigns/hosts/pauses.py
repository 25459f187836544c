"""The campaign's scenarios that measure the longest operation of each kind during each fault of one node.

All OPERATIONS meet each fault at the same time, each with a new client of its own. A cell of the printed table is
the median, over the runs, of the longest operation. The nodes keep their data on the disk of $TMPDIR.

A node that catches up shares the cores of the clients and the other nodes here, so that every request waits for a
core. A reader that misses its target during that fault is therefore judged by the share of its requests that went
to that node. Operations that need the leader may take as long as during an election.
"""

from __future__ import annotations

import json
import random
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from statistics import median

from tests.campaigns.hosts.entrances import CALLERS, HAPROXY, LIST
from tests.campaigns.hosts.lab import CLIENTS, MAX_PAUSE_SECONDS, READ_REPLICA, Lab
from tests.campaigns.hosts.operations import OPERATIONS, QUIET_DATABASE, Sample
from tests.campaigns.hosts.scenarios import scenario, wait_until_caught_up
from tests.support.network import NetworkError

DEFAULT_RUNS = 5
#: A fault lasts this long, and then until the operations in progress have ended.
FAULT_SECONDS = 2.5
ONE_WAY_DELAY_MILLISECONDS = 150
#: The targets: how much longer than without a fault an operation may take, and how long it may take if it waits
#: for an election.
MAX_EXTRA_SECONDS, MAX_ELECTION_SECONDS = 0.25, 1.0
#: A node that catches up may receive this share of the requests of a read that misses its target.
MAX_SLOW_READ_SHARE = 0.5

LEADER, FOLLOWER, REPLICA = "leader", "follower", "read replica"
CONTROL, CATCHING_UP = ("no fault", ""), "catching up"
FAULTS = {
    "": lambda lab, node: None,
    "killed": lambda lab, node: lab.signal(node, signal.SIGKILL),
    "stopped": lambda lab, node: lab.signal(node, signal.SIGSTOP),
    "blackholed": lambda lab, node: lab.hosts.drop([node], lab.hosts.ip),
    "0.3 s away": lambda lab, node: lab.hosts.delay(node),
    CATCHING_UP: lambda lab, node: lab.start_node(node),
}
READER_FAULTS = ("stopped", "blackholed", "0.3 s away", CATCHING_UP)
LEADER_FAULTS = ("killed", "stopped", "blackholed")

Row = tuple[str, str]  # the victim's role, and its fault


def find_largest_slow_share(node: str, samples: list[Sample], target: float) -> float:
    """Return the largest share that `node` received of the requests of a read that took longer than `target`.

    A read of one request cannot be spread over the nodes, and is slow on any node while the cores are busy. It
    counts only if it also took MAX_EXTRA_SECONDS longer than every read that avoided `node`.
    """
    elsewhere = max((each.seconds for each in samples if node not in each.reads), default=0)
    single_target = max(target, elsewhere + MAX_EXTRA_SECONDS)
    slow = [each for each in samples if each.seconds > (target if each.requests > 1 else single_target)]
    return max((each.reads[node] / each.requests for each in slow if node in each.reads), default=0)


class Measurement:
    """Runs `operations.py` on one way in, and collects the longest operations."""

    def __init__(self, lab: Lab, way: str) -> None:
        self._lab, self._way, self._commands = lab, way, 0
        self._longest: dict[Row, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
        # By the role of a node that caught up and the reader's name: that node and the samples of each run.
        self._catch_ups: dict[tuple[str, str], list[tuple[str, list[Sample]]]] = defaultdict(list)
        for client in CLIENTS:  # the campaign's other clients would compete for CPU time
            lab.signal(client, signal.SIGTERM)
        lab.run_command("database", "create", QUIET_DATABASE)
        lab.hosts.start_delay_line(ONE_WAY_DELAY_MILLISECONDS)
        self._process = lab.hosts.spawn(
            "operations", CLIENTS[0] if way == LIST else CALLERS[way], sys.executable, "-m",
            "tests.campaigns.hosts.operations", variables={"HOSTS_ADDRESSES": lab.entrances.addresses[way]},
        )  # fmt: skip

    def _send(self, command: str) -> dict:
        self._process.stdin.write(f"{command}\n".encode())
        self._process.stdin.flush()
        self._commands += 1
        while self._process.poll() is None:
            lines = self._lab.hosts.read_log("operations").splitlines(keepends=True)
            if len(results := [each for each in lines if each[0] == "{" and each[-1] == "\n"]) == self._commands:
                return json.loads(results[-1])
            time.sleep(0.1)
        raise NetworkError(f"the clients have ended: {self._lab.hosts.read_log('operations')[-2000:]}")

    def run(self, rows: list[Row]) -> None:
        for row in rows * (self._lab.runs.number or DEFAULT_RUNS):
            self._inject(*row)

    def _inject(self, role: str, fault: str) -> None:
        lab = self._lab
        lab.wait_until(lab.find_leader, MAX_PAUSE_SECONDS, "a node led")
        leader = lab.find_leader()
        follower = random.choice([node for node in lab.nodes if node != leader])
        victim = {LEADER: leader, REPLICA: READ_REPLICA}.get(role, follower)
        if fault == CATCHING_UP:
            lab.signal(victim, signal.SIGKILL)
            self._send("fill")
        self._send("start")
        time.sleep(random.uniform(0.3, 0.6))  # the clients connect to the remaining nodes
        began = time.monotonic()
        FAULTS[fault](lab, victim)
        if fault == CATCHING_UP:
            wait_until_caught_up(lab, victim, 60)
        time.sleep(FAULT_SECONDS)
        for name, rows in self._send("stop").items():
            samples = [Sample(*each) for each in rows]
            during = [each for each in samples if each.start + each.seconds >= began]
            self._longest[role, fault][name].append(max((each.seconds for each in during), default=float("inf")))
            if fault == CATCHING_UP and not OPERATIONS[name].needs_leader:
                lab.expect(all(each.reads for each in during), f"the requests of {name} were not counted")
                self._catch_ups[role, name].append((victim, during))
            for error in {each.error for each in samples if each.error}:
                lab.expect(False, f"{role} {fault}: {name} failed with {error}")
        lab.log(
            f"{role} {fault}: { {name: round(each[-1], 2) for name, each in self._longest[role, fault].items()} }"
        )
        lab.hosts.heal()
        lab.signal(victim, signal.SIGCONT)
        lab.start_node(victim)
        wait_until_caught_up(lab, victim, 60)

    def report(self) -> None:
        """Print the table, and check each cell against its target."""
        print("", *self._format_rows(), "", sep="\n", flush=True)
        for (role, fault), cells in self._longest.items():
            for name, runs in cells.items():
                is_met = median(runs) <= self._find_limit(role, fault, name) * self._lab.time_scale
                self._lab.expect(is_met, f"{role} {fault}: {name} took {median(runs):.2f} s")
        for role, name in self._catch_ups:
            self._check_slow_reads(role, name)

    def _check_slow_reads(self, role: str, name: str) -> None:
        """Check the returning node's largest share of one slow read's requests, as the median over the runs."""
        target, runs = self._find_target(name) * self._lab.time_scale, self._catch_ups[role, name]
        share = median(find_largest_slow_share(node, samples, target) for node, samples in runs)
        total = median(sum(each.reads.get(node, 0) for each in samples) for node, samples in runs)
        text = (
            f"{role} {CATCHING_UP}: {name}: received {total:g} requests, and at most {share:.0%} of those of a "
            "slow read"
        )
        print(text, flush=True)
        self._lab.expect(share <= MAX_SLOW_READ_SHARE, text)

    def _format_rows(self) -> Iterator[str]:
        yield f"| Seconds, by way of {self._way} | {' | '.join(OPERATIONS)} |"
        yield "|---" + "|--:" * len(OPERATIONS) + "|"
        for row, cells in self._longest.items():
            yield f"| {' '.join(row).strip()} | {' | '.join(f'{median(each):.2f}' for each in cells.values())} |"

    def _find_limit(self, role: str, fault: str, name: str) -> float:
        if self._way != LIST:  # the faulty node may relay all of a client's connections
            return MAX_PAUSE_SECONDS
        if (role == LEADER or fault == CATCHING_UP) and OPERATIONS[name].needs_leader:
            return MAX_ELECTION_SECONDS
        if fault == CATCHING_UP:  # `_check_slow_reads` applies the target
            return MAX_PAUSE_SECONDS
        return self._find_target(name)

    def _find_target(self, name: str) -> float:
        return median(self._longest[CONTROL][name]) + MAX_EXTRA_SECONDS


@scenario(measures_pauses=True)
def pauses(lab):
    """Each kind of operation is timed during faults of a follower, the leader and a read replica."""
    measurement = Measurement(lab, LIST)
    voter_rows = [*((FOLLOWER, each) for each in READER_FAULTS), *((LEADER, each) for each in LEADER_FAULTS)]
    measurement.run([CONTROL, *voter_rows])
    lab.start_node(READ_REPLICA)
    wait_until_caught_up(lab, READ_REPLICA, 120)
    measurement.run([(REPLICA, each) for each in READER_FAULTS])
    measurement.report()


@scenario(measures_pauses=True, has_haproxy=True)
def pauses_haproxy(lab):
    """The same for clients that reach the nodes only through HAProxy."""
    measurement = Measurement(lab, HAPROXY)
    measurement.run([CONTROL, (FOLLOWER, "stopped"), (FOLLOWER, "0.3 s away"), (LEADER, "killed")])
    measurement.report()
