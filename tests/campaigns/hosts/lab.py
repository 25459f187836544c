"""A cluster with TLS whose nodes, clients and operator are separate hosts, and the check of the availability rule.

Prometheus evaluates the chart's alert rules, and an etcd cluster on the same hosts meets the same faults, if those
programs are installed.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import struct
import sys
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from itertools import cycle
from pathlib import Path
from statistics import median
from typing import NamedTuple

from tests.campaigns.hosts import history
from tests.campaigns.hosts.entrances import BALANCERS, CALLERS, HAPROXY, LIST, NAME, NGINX, WAYS, Entrances
from tests.campaigns.hosts.network import ROOT, Hosts
from tests.campaigns.hosts.programs import METRICS_PORT
from tests.support.certificates import Authority
from tests.support.network import NetworkError, own_name, run

CLIENTS = ("c1", "c2", "c3")
OPERATOR, SITE, READ_REPLICA = "op", "site", "replica"
#: A host without processes, whose address `Hosts.balance` can give to a Service.
SERVICE = "service"
PORT, ETCD_CLIENT_PORT, ETCD_PEER_PORT, PROMETHEUS_PORT = 7441, 2379, 2380, 9090
#: Behind a proxy, a server listens on its usual port plus this number.
PROXIED_PORT_OFFSET = 10_000
#: The rule: small commits succeed again within this time.
MAX_PAUSE_SECONDS = 10.0
#: How long `status` may report a problem that has ended.
MAX_FORGET_SECONDS = 15.0
FAULT_SECONDS = 14.0
#: Which backend a client gets depends on the balancer's rotation, so each way in has several clients.
WRITERS_PER_WAY = 4
KNOBS = ("sync_ms", "sync_errno", "clock_seconds")


def find_program(name: str) -> str | None:
    return shutil.which(name) or shutil.which(name, path=ROOT / ".cache/hosts/bin")


@dataclass(frozen=True)
class Layout:
    """What a scenario needs. Scenarios with the same layout share a cluster."""

    nodes: int = 3
    flags: tuple[str, ...] = ()
    has_crowd: bool = False  # the scenario's own clients need the CPU, so the ways in get no writers
    has_entrances: bool = False
    has_ext4: bool = False
    has_far_node: bool = False
    has_haproxy: bool = False  # the only balancer, and without the clients of the ways in
    has_leader_zone: bool = False  # the first node is outside that zone
    has_proxies: bool = False
    has_site: bool = False
    measures_pauses: bool = False  # on the machine's own disk, and without Prometheus and etcd
    open_files: int = 0

    @property
    def balancers(self) -> tuple[str, ...]:
        return BALANCERS if self.has_entrances else (HAPROXY,) * self.has_haproxy

    @property
    def ways_with_writers(self) -> tuple[str, ...]:
        return WAYS if self.has_entrances and not self.has_crowd else ()


class Runs(NamedTuple):
    """How often a scenario repeats its fault or its commands."""

    number: int | None  # None selects each scenario's default
    interval: float  # seconds between two starts of a command on one way in


ONE_RUN = Runs(1, 1.0)


@dataclass
class Outcome:
    """The measurements of one scenario, and the ways in which the product fell short."""

    name: str
    pause: float | None = None
    etcd_pause: float | None = None
    health: str = ""
    alerts: dict[str, str] = field(default_factory=dict)  # the severity of each pending or firing alert
    shortfalls: list[str] = field(default_factory=list)
    cells: list[Outcome] = field(default_factory=list)  # the outcome for each way in


class Lab(ExitStack):
    """The hosts and their processes. `begin` starts a scenario, `watch` checks it, and `finish` checks the data.

    `time_scale` multiplies all time limits, for a machine that is not idle. `has_peers` adds Prometheus and etcd.
    The voters run in the interpreters `node_pythons`, which repeat if there are fewer of them.
    """

    def __init__(
        self,
        directory: Path,
        layout: Layout,
        *,
        time_scale: float = 1,
        has_peers: bool = True,
        runs: Runs = ONE_RUN,
        node_pythons: Sequence[str] = (),
    ) -> None:
        super().__init__()
        self.directory, self.layout, self.time_scale = directory, layout, time_scale
        self.nodes = tuple(f"n{number}" for number in range(1, layout.nodes + 1))
        self._pythons = dict(zip(self.nodes, cycle(node_pythons), strict=False))
        self.everyone = (*self.nodes, *CLIENTS)
        outside = (*BALANCERS, *CALLERS.values()) if layout.balancers else ()
        self.hosts = Hosts((*self.everyone, OPERATOR, SITE, READ_REPLICA, SERVICE, *outside), directory)
        self.entrances, self.runs = Entrances(self.hosts, self.nodes, PORT), runs
        has_peers = has_peers and not (layout.has_entrances or layout.measures_pauses)
        self.addresses = ",".join(f"{node}:{PORT}" for node in self.nodes)
        self.outcome = Outcome("start")
        self.prometheus = find_program("prometheus") if has_peers else None
        self.etcd = find_program("etcd") if has_peers else None
        self.skips_etcd = False  # set by faults that cannot be applied to etcd
        self._frozen: list[Path] = []
        self._started = time.monotonic()

    def log(self, text: str) -> None:
        with (self.directory / "lab.log").open("a") as file:
            file.write(f"[{time.monotonic() - self._started:6.1f}] {text}\n")

    def expect(self, holds: object, shortfall: str) -> None:
        if not holds:
            self.outcome.shortfalls.append(shortfall)
            self.log(f"FALLS SHORT: {shortfall}")

    def wait_until(self, condition: Callable[[], object], seconds: float, what: str) -> None:
        """Poll `condition`, and record a shortfall if it does not hold within `seconds`."""
        deadline = time.monotonic() + seconds * self.time_scale
        while not (holds := condition()) and time.monotonic() < deadline:
            time.sleep(0.25 * self.time_scale)  # a check may start an interpreter
        self.expect(holds, f"waited {seconds * self.time_scale:.0f} s in vain until {what}")

    # ---- setup ----

    def start(self) -> None:
        for node in (*self.nodes, *[READ_REPLICA] * self.layout.measures_pauses):
            self._mount_disk(self.directory / node)
        self.callback(self.hosts.close)
        self.callback(self._thaw)
        self.hosts.create()
        if self.layout.has_far_node:
            self.hosts.start_delay_line(25)
            self.hosts.delay(self.nodes[-1], for_good=True)
        source, library = Path(__file__).with_name("shim.c"), self.directory / "shim.so"
        run("cc", "-shared", "-fPIC", "-O1", "-o", str(library), str(source), "-ldl")
        authority = Authority()
        roles = {
            **dict.fromkeys((*self.nodes, SITE, READ_REPLICA, NGINX), "peer"),
            "app": "writer",
            "admin": "operator",
        }
        for name, role in roles.items():
            authority.issue(self.directory / "certs" / name, role, hosts=[name, *BALANCERS, NAME, SERVICE])
        for node in (*self.nodes, READ_REPLICA):
            (self.directory / f"{node}.knobs").write_bytes(bytes(8 * len(KNOBS)))
        for node in self.nodes:
            if self.layout.has_proxies:
                ports = PORT, ETCD_CLIENT_PORT, ETCD_PEER_PORT
                routes = [f"{port}=127.0.0.1:{port + PROXIED_PORT_OFFSET}" for port in ports]
                self.hosts.spawn(
                    f"proxy-{node}", node, sys.executable, "-m", "tests.campaigns.hosts.proxy", *routes
                )
            self.start_node(node)
        self.run_program("create_objects")
        if self.layout.has_far_node and self.find_leader() == self.nodes[-1]:
            self.run_command("transfer-leader", "--to", 1)
        if self.layout.has_site:
            self._start_site()
        if self.layout.balancers:
            self.entrances.create(self.layout.balancers)
        for way in self.layout.ways_with_writers:
            self.start_program(f"writers-{way}", CALLERS[way], "run_counters", way, WRITERS_PER_WAY, way=way)
        think_seconds = 1.0 if self.layout.has_entrances else 0.12  # the ways in have their own clients
        for number, client in enumerate(CLIENTS):
            self.start_program(client, client, "run_client", client, think_seconds)
            if self.etcd:
                members = [f"{node}:{ETCD_CLIENT_PORT}" for node in self.nodes[number:] + self.nodes[:number]]
                program = sys.executable, "-m", "tests.campaigns.hosts.etcd_client", f"etcd-{client}", *members
                self.hosts.spawn(f"etcd-{client}", client, *program)
        if self.prometheus:
            self._start_prometheus()

    def _mount_disk(self, path: Path) -> None:
        path.mkdir()
        if self.layout.measures_pauses:
            self.callback(shutil.rmtree, path)
            return
        if self.layout.has_ext4:
            image = path.with_suffix(".image")
            self.callback(image.unlink)
            run("truncate", "-s", "1G", str(image))
            run("mkfs.ext4", "-q", str(image))
            run("mount", "-o", "loop", str(image), str(path))
        else:
            run("mount", "-t", "tmpfs", "-o", "size=1g", own_name(), str(path))
        self.callback(run, "umount", "-l", str(path))

    def _listen_address(self, port: int) -> str:
        return f"0.0.0.0:{port + PROXIED_PORT_OFFSET * self.layout.has_proxies}"

    def start_node(self, node: str) -> None:
        """Start the node and the etcd member of a host, unless they are running."""
        if not self.is_running(node):
            limit = ["prlimit", f"--nofile={self.layout.open_files}"] if self.layout.open_files else []
            shim = {"LD_PRELOAD": self.directory / "shim.so", "HOSTS_KNOBS": self.directory / f"{node}.knobs"}
            if node == READ_REPLICA:
                membership = [f"--join={self.addresses}", "--learner", f"--advertise={node}:{PORT}"]
            else:
                membership = [f"--id={node[1:]}", *(f"--member={e[1:]}={e}:{PORT}" for e in self.nodes)]
            if self.layout.has_leader_zone:
                membership += ["--leader-zone=home", f"--zone={'far' if node == self.nodes[0] else 'home'}"]
            self.hosts.spawn(
                node, node, *limit, self._pythons.get(node, sys.executable), "-m", "raftstorage.node",
                f"--dir={node}/data", *membership, f"--tls=certs/{node}",
                f"--listen={self._listen_address(PORT)}", f"--metrics=0.0.0.0:{METRICS_PORT}", *self.layout.flags,
                variables=shim,
            )  # fmt: skip
        if self.etcd and not self.is_running(f"etcd-{node}"):
            members = ",".join(f"{each}=http://{each}:{ETCD_PEER_PORT}" for each in self.nodes)
            self.hosts.spawn(
                f"etcd-{node}", node, self.etcd, f"--name={node}", f"--data-dir={node}/etcd", "--pre-vote",
                "--heartbeat-interval=50", "--election-timeout=500",  # in milliseconds, equal to a node's defaults
                f"--initial-cluster={members}", f"--initial-advertise-peer-urls=http://{node}:{ETCD_PEER_PORT}",
                f"--listen-peer-urls=http://{self._listen_address(ETCD_PEER_PORT)}",
                f"--advertise-client-urls=http://{node}:{ETCD_CLIENT_PORT}",
                f"--listen-client-urls=http://{self._listen_address(ETCD_CLIENT_PORT)}",
            )  # fmt: skip

    def _start_site(self) -> None:
        self.hosts.spawn(
            SITE, SITE, sys.executable, "-m", "raftstorage.node", f"--dir={SITE}", f"--tls=certs/{SITE}",
            f"--listen=0.0.0.0:{PORT}", f"--advertise={SITE}:{PORT}", f"--metrics=0.0.0.0:{METRICS_PORT}",
            "--id=1", f"--member=1={SITE}:{PORT}", f"--follow={self.addresses}",
        )  # fmt: skip

    def _start_prometheus(self) -> None:
        jobs = [
            {"job_name": job, "static_configs": [{"targets": [f"{host}:{METRICS_PORT}" for host in hosts]}]}
            for job, hosts in (("nodes", self.nodes), ("clients", CLIENTS))
        ]
        settings = {
            "global": {"scrape_interval": "3s", "evaluation_interval": "1s"},
            "rule_files": [str(ROOT / "helm/raftstorage/files/alerts.yaml")],
            "scrape_configs": jobs,
        }
        (self.directory / "prometheus.yml").write_text(json.dumps(settings))
        storage = "--storage.tsdb.path=prometheus-data"  # Debian's default is a directory of the whole machine
        self.hosts.spawn("prometheus", OPERATOR, self.prometheus, "--config.file=prometheus.yml", storage)

    # ---- commands and programs ----

    def is_running(self, name: str) -> bool:
        return name in self.hosts.processes and self.hosts.processes[name].poll() is None

    def run_command(self, *arguments: object, host: str = OPERATOR) -> tuple[int, str]:
        """Run `raftstorage` as the operator, and return its exit status and output."""
        variables = {"RAFTSTORAGE_URI": self.addresses, "RAFTSTORAGE_TLS": "certs/admin", "COLUMNS": 200}
        return self.hosts.call(host, sys.executable, "-m", "raftstorage.ops", *arguments, variables=variables)

    def start_program(self, name: str, host: str, *arguments: object, way: str = LIST) -> None:
        program = sys.executable, "-m", "tests.campaigns.hosts.programs", *arguments
        self.hosts.spawn(name, host, *program, variables={"HOSTS_ADDRESSES": self.entrances.addresses[way]})

    def run_program(self, *arguments: object) -> dict:
        """Run a function of `programs` on the operator's host, and return its result."""
        program = sys.executable, "-m", "tests.campaigns.hosts.programs", *arguments
        status, output = self.hosts.call(OPERATOR, *program, variables={"HOSTS_ADDRESSES": self.addresses})
        if status:
            raise NetworkError(f"the program {arguments} ended with status {status}: {output[-2000:]}")
        return json.loads(output.splitlines()[-1])

    # ---- faults ----

    def signal(self, host: str, number: int) -> None:
        """Send a signal to the node or client of a host, and to its counterpart of etcd."""
        for name in filter(self.is_running, (host, f"etcd-{host}")):
            self.hosts.processes[name].send_signal(number)
            if number == signal.SIGKILL:
                self.hosts.kill(name)

    def set_knob(self, node: str, **values: int) -> None:
        """Set some of the KNOBS of a node. They have no effect on etcd, which does not use the C library."""
        self.skips_etcd = True
        with (self.directory / f"{node}.knobs").open("r+b") as file:
            for name, value in values.items():
                os.pwrite(file.fileno(), struct.pack("q", value), 8 * KNOBS.index(name))

    def freeze_disk(self, node: str) -> None:
        disk = self.directory / node
        assert self.layout.has_ext4 and disk.is_mount(), "freezing would affect the machine's own file system"
        self._frozen.append(disk)
        run("fsfreeze", "-f", str(disk))

    def _thaw(self) -> None:
        while self._frozen:
            run("fsfreeze", "-u", str(self._frozen.pop()))

    def fill_disk(self, node: str, free_bytes: int) -> None:
        space = os.statvfs(self.directory / node)
        size = space.f_bavail * space.f_frsize - free_bytes
        with suppress(NetworkError):  # the node may have used the last bytes meanwhile
            run("dd", "if=/dev/zero", f"of={self.directory}/{node}/filler", "bs=1M", f"count={(size >> 20) + 1}")

    def heal(self) -> None:
        self._thaw()
        self.hosts.heal()
        for host in self.everyone:
            self.signal(host, signal.SIGCONT)
        for node in self.nodes:
            self.set_knob(node, **dict.fromkeys(KNOBS, 0))
            (self.directory / node / "filler").unlink(missing_ok=True)
            self.start_node(node)

    # ---- observation ----

    def read_metric(self, node: str, name: str) -> float:
        """Return the sum of a node's samples that start with `raftstorage_node_` and `name`."""
        lines = self.hosts.fetch(OPERATOR, node, METRICS_PORT, "/metrics").splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(f"raftstorage_node_{name}"))

    def find_leader(self) -> str | None:
        return next((node for node in self.nodes if self.read_metric(node, 'role{role="leader"}')), None)

    def read_term(self) -> int:
        return int(max(self.read_metric(node, "term") for node in self.nodes))

    def read_alerts(self, *states: str) -> dict[str, str]:
        response = self.hosts.fetch(OPERATOR, OPERATOR, PROMETHEUS_PORT, "/api/v1/alerts")
        alerts = json.loads(response)["data"]["alerts"] if response else []
        return {e["labels"]["alertname"]: e["labels"]["severity"] for e in alerts if e["state"] in states}

    def read_status(self) -> tuple[str, str]:
        """Return the health that `status` reports, and all its output."""
        status, output = self.run_command("status", "--timeout", 3)
        health = (re.findall(r"\b(healthy|degraded|unavailable)\b", output) or ["?"])[0]
        self.expect(health != "unavailable" or status, "status says unavailable, but exits with 0")
        return health, output

    def have_clients_worked_since(self, moment: float) -> bool:
        events = history.read_events(self.directory)
        done = {(e["client"], e["operation"]) for e in events if e["result"] == "ok" and e["end"] > moment}
        ways = self.layout.ways_with_writers
        expected = {(f"{way}-{number}", "count") for way in ways for number in range(WRITERS_PER_WAY)}
        return done >= expected | {(client, operation) for client in CLIENTS for operation in ("write", "read")}

    def measure_median_commit(self, begin: float) -> float:
        events = history.select(history.read_events(self.directory), "write", "c2", begin, time.monotonic())
        return median(each["end"] - each["begin"] for each in events) if events else float("inf")

    # ---- a scenario ----

    def begin(self, name: str) -> None:
        """Wait until the cluster is healthy, and give etcd's leadership to the leader's host."""
        self.outcome = Outcome(name)
        self.log(f"==== {name}")
        began = time.monotonic()
        self.wait_until(lambda: self.have_clients_worked_since(began), 60, "all clients worked")
        self.wait_until(lambda: self.read_status()[0] == "healthy", 60, "status was healthy at the start")
        self.leader = self.find_leader() or self.nodes[0]
        self.followers = [node for node in self.nodes if node != self.leader]
        self.skips_etcd = not self._move_etcd_leader()
        self._earlier_alerts = self.read_alerts("pending", "firing")
        self.term = self.read_term()
        self.log(f"{self.leader} leads in term {self.term}")
        self.fault_began = time.monotonic()

    def _move_etcd_leader(self) -> bool:
        if not self.etcd:
            return False
        program = Path(self.etcd).with_name("etcdctl")
        etcdctl = program, "--endpoints=" + ",".join(f"{node}:{ETCD_CLIENT_PORT}" for node in self.nodes)
        member = re.search(
            rf"(\w+), started, {self.leader},", self.hosts.call(OPERATOR, *etcdctl, "member", "list")[1]
        )
        return bool(member) and not self.hosts.call(OPERATOR, *etcdctl, "move-leader", member[1])[0]

    def watch(
        self,
        seconds: float = FAULT_SECONDS,
        *,
        limit: float | None = MAX_PAUSE_SECONDS,
        clients: Collection[str] = CLIENTS,
    ) -> None:
        """Let the fault last for `seconds`, and check the pauses and the reports. Then check the recovery.

        With a `limit` of None, no commit can succeed, which the operator must be told.
        """
        began, outcome = self.fault_began, self.outcome
        time.sleep(max(0.0, began + seconds - time.monotonic()))
        if limit is not None and self.time_scale > 1:
            since = time.monotonic()
            self.wait_until(lambda: self.have_clients_worked_since(since), limit, "all clients worked again")
        ended = time.monotonic()
        outcome.health, status = self.read_status()
        alerts = self.read_alerts("pending", "firing")
        alerts.pop("RaftStorageNoBackup", None)  # unrelated to the fault
        outcome.alerts = {name: alerts[name] for name in sorted(alerts.keys() - self._earlier_alerts.keys())}
        self.new_terms = self.read_term() - self.term
        events = history.read_events(self.directory)
        outcome.pause = history.measure_pause(events, "write", clients, began, ended)
        read_pause = history.measure_pause(events, "read", clients, began, ended)
        if not self.skips_etcd:
            outcome.etcd_pause = history.measure_pause(events, "put", [f"etcd-{c}" for c in clients], began, ended)
        self.log(f"{outcome}; reads paused for {read_pause:.1f} s; {self.new_terms} new terms\n{status}")
        if limit is None:
            self.expect(outcome.health == "unavailable", f"nothing commits, but status says {outcome.health}")
            self.expect_critical_alert()
        else:
            self.expect(outcome.pause <= limit * self.time_scale, f"writes paused for {outcome.pause:.1f} s")
            self.expect(read_pause <= limit * self.time_scale, f"reads paused for {read_pause:.1f} s")
            self.expect(outcome.health != "unavailable", "commits succeed, but status says unavailable")
        self.heal()
        healed = time.monotonic()
        self.wait_until(lambda: self.have_clients_worked_since(healed), MAX_PAUSE_SECONDS, "clients recovered")
        self.wait_until(lambda: self.read_status()[0] == "healthy", MAX_FORGET_SECONDS, "status was healthy again")

    def expect_critical_alert(self) -> None:
        self.expect(not self.prometheus or "critical" in self.outcome.alerts.values(), "no critical alert")

    def finish(self) -> None:
        """Stop the clients, and check everything that they recorded against the database."""
        self.outcome = Outcome("history")
        self.heal()
        for client in CLIENTS:
            self.signal(client, signal.SIGTERM)
        for client in CLIENTS:
            self.hosts.processes[client].wait(120)
        events, final = history.read_events(self.directory), self.run_program("dump")
        for error, count in Counter(each["error"][:230] for each in events if "error" in each).most_common(10):
            self.log(f"{count} times: {error}")
        for anomaly in history.find_anomalies(events, final)[:10]:
            self.expect(False, anomaly)
        self.outcome.name = f"history of {len(final['order'])} commits"
