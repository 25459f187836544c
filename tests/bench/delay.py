"""Adds a network's round-trip time to links on this machine, with one proxy process per server.

An address is a loopback `host:port` or the path of a Unix socket. Take `delay` from `calibrate`, which allows for
the proxy's own overhead.
"""

from __future__ import annotations

import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from statistics import median
from typing import Any

from raftstorage.ops.bench.postgresql import postgresql_server
from raftstorage.ops.local import LocalCluster, free_ports

from tests.bench import delay_proxy

CALIBRATION_SAMPLES = 5


def _free_address() -> str:
    return f"127.0.0.1:{free_ports(1)[0]}"


@contextmanager
def delayed(target: str, delay: float, address: str = "") -> Iterator[str]:
    """Yield an address that forwards to `target`, and holds data for `delay` seconds in each direction."""
    address = address or _free_address()
    command = [sys.executable, "-I", "-S", delay_proxy.__file__, address, target, str(delay)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as proxy:
        if not (proxy.stdout and proxy.stdout.readline()):
            raise RuntimeError(f"the proxy cannot listen on {address}")
        yield address


def measure_round_trip(delay: float) -> float:
    """Return the median round-trip time through a proxy, in seconds."""

    def echo() -> None:
        with server.accept()[0] as peer:
            while data := peer.recv(1):
                peer.sendall(data)

    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        delayed(f"127.0.0.1:{server.getsockname()[1]}", delay) as address,
        delay_proxy.connect(address) as client,
    ):
        threading.Thread(target=echo, daemon=True).start()
        seconds: list[float] = []
        while len(seconds) < 300 and sum(seconds) < 1:
            started = time.perf_counter()
            client.sendall(b"x")
            client.recv(1)
            seconds.append(time.perf_counter() - started)
    return median(seconds)


def calibrate(round_trip: float) -> float:
    """Return the `delay` that results in a round-trip time of `round_trip` seconds."""
    # Other work only adds to a sample, and would make the delay too short.
    overhead = min(measure_round_trip(round_trip / 2) for _ in range(CALIBRATION_SAMPLES)) - round_trip
    return max(1e-6, (round_trip - overhead) / 2)  # a delay of 0 would omit some proxies


class _ProxiedCluster(LocalCluster):
    """Nodes that listen on `hidden_addresses`, and advertise the addresses of their proxies."""

    hidden_addresses: list[str]
    interpreter: str

    def python(self, i: int) -> str:
        return self.interpreter

    def command(self, i: int) -> list[str]:
        arguments = super().command(i)
        if not self.hidden_addresses:
            return arguments
        arguments[arguments.index("--listen") + 1] = self.hidden_addresses[i]
        return [*arguments, "--advertise", self.address(i)]


@contextmanager
def delayed_cluster(
    delay: float, nodes: int = 3, python: str = sys.executable, **options: Any
) -> Iterator[LocalCluster]:
    """Run a cluster with a delay between clients and nodes, and between the nodes. A delay of 0 needs no proxies.

    The nodes run in the interpreter `python`. `options` are those of LocalCluster.
    """
    cluster = _ProxiedCluster(nodes, start_timeout=120, **options)
    cluster.interpreter = python
    cluster.hidden_addresses = [_free_address() for _ in range(nodes)] if delay else []
    with ExitStack() as stack:
        for i, hidden in enumerate(cluster.hidden_addresses):
            stack.enter_context(delayed(hidden, delay, cluster.address(i)))
        yield stack.enter_context(cluster)


@contextmanager
def delayed_postgresql(delay: float, *, has_standby: bool = True) -> Iterator[str]:
    """Run PostgreSQL with a delay to its clients and to its synchronous standby. Yield the connection string."""
    import psycopg2
    from psycopg2.extensions import make_dsn, parse_dsn

    with postgresql_server(has_standby=has_standby) as server:
        settings = parse_dsn(server.dsn)
        prefix, port = f"{settings['host']}/.s.PGSQL.", int(settings["port"])
        standby_port, proxy_port = port + 1, port + 2
        with delayed(f"{prefix}{port}", delay, f"{prefix}{proxy_port}") as address:
            Path(address).chmod(0o777)  # the standby may run as another user; the directory is private
            dsn = make_dsn(server.dsn, port=proxy_port)
            if has_standby:
                with closing(psycopg2.connect(server.dsn, port=standby_port)) as standby:
                    standby.autocommit = True
                    standby.cursor().execute("ALTER SYSTEM SET primary_conninfo = %s", [dsn])
                    standby.cursor().execute("SELECT pg_reload_conf()")
            yield dsn
