"""Hosts on one machine: a network namespace each, joined by a bridge, without a route to anything else."""

from __future__ import annotations

import ctypes
import http.client
import os
import shutil
import signal
import subprocess
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import IO

from tests.support.network import NetworkError, namespaces_skip_reason, own_name, run

ROOT = Path(__file__).parents[3]
HUB = "hub"
#: Gives a process the hosts' names. `ip netns exec` makes the mounts private, so the machine's /etc is untouched.
_ENTER = """for f in hosts nsswitch.conf resolv.conf; do
    own=etc/$f.$0; [ -e $own ] || own=etc/$f; mount --bind $own /etc/$f || exit 2
done; exec env RESOLV_MULTI=on "$@"
"""


def find_skip_reason() -> str:
    """Return why this machine cannot run hosts, or "" if it can."""
    missing = [tool for tool in ("nft", "ethtool", "tc", "ss", "cc") if shutil.which(tool) is None]
    return namespaces_skip_reason() or (f"these commands are missing: {', '.join(missing)}" if missing else "")


def enter_network(namespace: IO[str]) -> None:
    """Move the calling thread, and no other, into an open network namespace."""
    if ctypes.CDLL(None).setns(namespace.fileno(), 0):
        raise NetworkError(f"cannot enter the namespace {namespace.name}")


class Hosts:
    """Creates the hosts, runs processes on them in `directory`, and injects network faults until `heal`."""

    def __init__(self, names: Sequence[str], directory: Path) -> None:
        self.directory = directory
        self.ip = {host: f"10.231.0.{number}" for number, host in enumerate(names, 1)}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._prefix = own_name()
        self._namespaces: list[str] = []
        self._limited: set[str] = set()
        self._filtered: set[str] = set()
        self._delayed: set[str] = set()

    def create(self) -> None:
        (self.directory / "etc").mkdir()
        (self.directory / "etc/nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
        (self.directory / "etc/resolv.conf").write_text("nameserver 127.0.0.1\n")
        self._write_names()
        for host in (HUB, *self.ip):
            run("ip", "netns", "add", self._namespace(host))
            self._namespaces.append(self._namespace(host))
        self.shell(HUB, "ip link add name lan type bridge; ip link set dev lan up")
        for host, ip in self.ip.items():
            self.shell(
                HUB,
                f"ip link add name {host} type veth peer name eth0 netns {self._namespace(host)}\n"
                f"ip link set dev {host} master lan up",
            )
            # Without offloading, packets have the size that they would have on a wire.
            self.shell(
                host,
                f"ip link set lo up; ip address add {ip}/24 dev eth0; ip link set eth0 up\n"
                "ethtool -K eth0 tso off gso off tx off\n"
                "nft 'add table ip f; add chain ip f in { type filter hook input priority 0; }'",
            )

    def close(self) -> None:
        for name in self.processes:
            self.kill(name)
        for namespace in self._namespaces:
            for pid in run("ip", "netns", "pids", namespace).split():  # the nodes' upkeep jobs
                with suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
            run("ip", "netns", "del", namespace)

    def _namespace(self, host: str) -> str:
        return f"{self._prefix}-{host}"

    def _write_names(self, renamed: Mapping[str, str] = {}) -> None:
        lines = ["127.0.0.1 localhost", *(f"{ip} {renamed.get(host, host)}" for host, ip in self.ip.items())]
        (self.directory / "etc/hosts").write_text("\n".join(lines) + "\n")

    def replace_names(self, host: str, names: Sequence[tuple[str, str]]) -> None:
        """Make `host` resolve only these pairs of a name and the host that it stands for, in this order."""
        lines = [f"{self.ip[target]} {name}\n" for name, target in names]
        (self.directory / f"etc/hosts.{host}").write_text("".join(lines))

    # ---- processes ----

    def shell(self, host: str, script: str) -> str:
        return run("ip", "netns", "exec", self._namespace(host), "sh", "-ec", script)

    def spawn(
        self, name: str, host: str, *command: object, variables: Mapping[str, object] | None = None
    ) -> subprocess.Popen[bytes]:
        """Start a process on a host. Its output goes to the file that `read_log(name)` reads."""
        environment = {key: value for key, value in os.environ.items() if "proxy" not in key.lower()}
        settings = [f"{key}={value}" for key, value in {"PYTHONPATH": ROOT, **(variables or {})}.items()]
        enter = ["ip", "netns", "exec", self._namespace(host), "sh", "-c", _ENTER, host]
        with (self.directory / f"{name}.log").open("a") as log:
            self.processes[name] = subprocess.Popen(
                [*enter, *settings, *map(str, command)],
                cwd=self.directory,
                env=environment,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        return self.processes[name]

    def call(
        self, host: str, *command: object, variables: Mapping[str, object] | None = None, timeout: float = 120
    ) -> tuple[int, str]:
        """Run a command on a host, and return its exit status and output."""
        name = f"call-{len(self.processes)}"
        with suppress(subprocess.TimeoutExpired):
            self.spawn(name, host, *command, variables=variables).wait(timeout)
        self.kill(name)
        return self.processes[name].returncode, self.read_log(name).strip()

    def read_log(self, name: str) -> str:
        return (self.directory / f"{name}.log").read_text()

    def kill(self, name: str) -> None:
        with self.processes[name] as process:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)

    def locate_namespace(self, host: str) -> Path:
        return Path("/run/netns", self._namespace(host))

    def fetch(self, sender: str, host: str, port: int, path: str) -> str:
        """Make an HTTP request from the host `sender`. Returns "" if there is no response."""

        def request() -> str:
            with self.locate_namespace(sender).open() as namespace:
                enter_network(namespace)
            connection = http.client.HTTPConnection(self.ip[host], port, timeout=2)
            try:
                connection.request("GET", path)
                return connection.getresponse().read().decode()
            except (OSError, http.client.HTTPException):
                return ""
            finally:
                connection.close()

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(request).result()

    # ---- faults ----

    def drop(
        self, senders: Collection[str], receivers: Collection[str], match: str = "", *, both: bool = True
    ) -> None:
        """Silently discard the packets from `senders` to `receivers` that match an nftables expression."""
        for receiver in receivers:
            if sources := ",".join(self.ip[each] for each in senders if each != receiver):
                self._add_rule(receiver, f"ip saddr {{ {sources} }} {match}")
        if both:
            self.drop(receivers, senders, match, both=False)

    def forget_connections(self, hosts: Collection[str], others: Collection[str]) -> None:
        """Drop the packets of the existing connections between two groups, as a restarted firewall does."""
        # List all connections first. On a busy machine, a later list would include replacements of dropped ones.
        matches = {}
        for host in {*hosts, *others}:
            peers = [*(others if host in hosts else ()), *(hosts if host in others else ())]
            flows = []
            for line in self.shell(host, "ss -Htn state established").splitlines():
                (_, port), (ip, peer_port) = (each.rsplit(":", 1) for each in line.split()[2:4])
                ip = ip.strip("[]").removeprefix("::ffff:")
                if ip in {self.ip[each] for each in peers if each != host}:
                    flows.append(f"{ip} . {peer_port} . {port}")
            if flows:
                matches[host] = f"ip saddr . tcp sport . tcp dport {{ {','.join(flows)} }}"
        for host, match in matches.items():
            self._add_rule(host, match)

    def reject(self, host: str, others: Collection[str]) -> None:
        """Answer the TCP packets between `host` and `others` with resets, as a port without a process does."""
        for other in others:
            for sender, receiver in ((host, other), (other, host)):
                match = f"ip saddr {self.ip[sender]} tcp flags & rst == 0"
                self._add_rule(receiver, match, "reject with tcp reset")

    def _add_rule(self, host: str, match: str, verdict: str = "drop") -> None:
        self._filtered.add(host)
        self.shell(host, f"nft 'add rule ip f in {match} {verdict}'")

    def limit(self, host: str, senders: Collection[str], mbit: float) -> None:
        """Limit the bandwidth from `senders` into `host`, with a queue of 50 ms."""
        self._limited.add(host)
        sources = ",".join(self.ip[each] for each in senders)
        self.shell(
            HUB,
            f"tc qdisc replace dev {host} root handle 1: htb\n"
            f"tc class add dev {host} parent 1: classid 1:1 htb rate {mbit}mbit\n"
            f"tc qdisc add dev {host} parent 1:1 tbf rate {mbit}mbit burst 16k latency 50ms\n"
            "nft 'add table bridge q; add chain bridge q c { type filter hook forward priority 0; }'\n"
            f"nft 'add rule bridge q c oifname {host} ip saddr {{ {sources} }} meta priority set 1:1'",
        )

    def start_delay_line(self, milliseconds: int) -> None:
        """Create a second bridge, `milliseconds` away in each direction. Needs vde-switch and vde-wirefilter."""
        self.shell(
            HUB,
            "ip tuntap add ta mode tap; ip tuntap add tb mode tap\n"
            "ip link add name far type bridge; ip link set dev far up\n"
            "ip link set dev ta master far up; ip link set dev tb master lan up",
        )
        switch = self.directory / "vde"
        self.call(HUB, "vde_switch", "--daemon", "--hub", "--tap", "ta", "--sock", switch)
        self.spawn("wire", HUB, "wirefilter", "-v", f"{switch}:tap://tb", "-d", milliseconds)

    def delay(self, host: str, *, for_good: bool = False) -> None:
        """Move a host behind the delay line."""
        self.shell(HUB, f"ip link set dev {host} master far")
        if not for_good:
            self._delayed.add(host)

    def balance(self, caller: str, service: str, backends: Sequence[str]) -> None:
        """Send each connection from `caller` to the host `service` to a random backend, as kube-proxy does."""
        targets = ", ".join(f"{number} : {self.ip[each]}" for number, each in enumerate(backends))
        self.shell(
            caller,
            "nft 'add chain ip f service { type nat hook output priority -100; }'\n"
            f"nft 'add rule ip f service ip daddr {self.ip[service]} "
            f"dnat to numgen random mod {len(backends)} map {{ {targets} }}'",
        )

    def swap_names(self, first: str, second: str) -> None:
        """Make each host's name resolve to the other host. Open connections stay as they are."""
        self._write_names({first: second, second: first})

    def remove_address(self, host: str) -> None:
        self.shell(host, "ip address flush dev eth0")

    def assign_new_address(self, host: str) -> None:
        network, _, number = self.ip[host].rpartition(".")
        self.ip[host] = f"{network}.{(int(number) + 100) % 200}"
        self._write_names()
        self.shell(host, f"ip address add {self.ip[host]}/24 dev eth0")

    def heal(self) -> None:
        while self._filtered:
            self.shell(self._filtered.pop(), "nft flush chain ip f in")
        while self._delayed:
            self.shell(HUB, f"ip link set dev {self._delayed.pop()} master lan")
        while self._limited:
            self.shell(HUB, f"nft flush ruleset; tc qdisc del dev {self._limited.pop()} root")
