"""Checks that a real Prometheus fires ClientCutOff for a Plone process that has lost its cluster.

    python -m tests.campaigns.plone.alerts PLONE DIRECTORY

Plone runs with the Kubernetes example's files and URI, on loopback. `zconsole` creates the site beside it, with
the same metrics port. The alert rules are unchanged, so the run takes a few minutes.

PLONE is an environment with Plone and RaftStorage. DIRECTORY must be new, and keeps the logs.
"""

from __future__ import annotations

import os
import re
import socket
import subprocess
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import typer
from raftstorage.ops.local import LocalCluster, free_ports

from tests.campaigns.plone.site import EXAMPLE, PASSWORD, TIMEOUT_SECONDS, Server
from tests.support.polling import wait_for
from tests.support.prometheus_server import Prometheus

ALERT = "RaftStorageClientCutOff"


def configure(home: Path, nodes: str, port: int, metrics: str) -> str:
    """Write the example's configuration with local paths and addresses, and return the example's URI."""
    (home / "etc").mkdir(parents=True)
    (home / "etc/zope.conf").write_text(re.sub(r" /(app|data)", f" {home}", (EXAMPLE / "zope.conf").read_text()))
    ini = (EXAMPLE / "zope.ini").read_text()
    (home / "etc/zope.ini").write_text(ini.replace("0.0.0.0:8080", f"127.0.0.1:{port}"))
    (query,) = re.findall(r'raftstorage://.*(\?.*)0\.0\.0\.0:9442"', (EXAMPLE / "plone.yaml").read_text())
    return f"raftstorage://{nodes}{query}{metrics}"


def main(plone: Path, directory: Path) -> None:
    home = directory.absolute() / "instance"
    directory.mkdir(parents=True)
    port, metrics_port = free_ports(2)
    metrics = f"127.0.0.1:{metrics_port}"
    with LocalCluster(nodes=1, directory=directory / "cluster") as cluster, ExitStack() as cleanup:
        environment = {"RAFTSTORAGE_URI": configure(home, cluster.addresses, port, metrics)}
        programs = plone.absolute() / "bin"
        server = Server([programs / "runwsgi", home / "etc/zope.ini"], port, home / "log", environment)
        cleanup.callback(server.stop)
        prometheus = Prometheus(directory, [cluster.metrics_address(0)], metrics)
        cleanup.callback(prometheus.process.wait)
        cleanup.callback(prometheus.process.kill)

        def wait_for_series(query: str) -> None:
            started = time.monotonic()

            def has_series() -> bool:
                return bool((found := prometheus.ask("query", query=query)) and found["result"])

            wait_for(has_series, query, TIMEOUT_SECONDS, interval=1.0)
            typer.echo(f"after {time.monotonic() - started:.0f} s: {query}")

        gauge, alert = f'raftstorage_client_cut_off{{instance="{metrics}"}}', f'ALERTS{{alertname="{ALERT}"}}'
        wait_for_series(f"{gauge} == 0")
        # Zope initializes a new database before it listens, and `zconsole` would conflict with that.
        connect = partial(socket.create_connection, ("127.0.0.1", port))
        wait_for(connect, "Zope to start", TIMEOUT_SECONDS, retry_on=(ConnectionRefusedError,)).close()
        command = [programs / "zconsole", "run", home / "etc/zope.conf", EXAMPLE / "create_site.py"]
        variables = os.environ | environment | {"ADMIN_PASSWORD": PASSWORD}
        done = subprocess.run(command, env=variables, capture_output=True, text=True)
        assert done.returncode == 0 and f"cannot listen on {metrics}" in done.stderr, done.stderr
        server.wait_serving()
        wait_for_series(f"absent({alert})")
        cluster.kill(0)
        wait_for_series(f'ALERTS{{alertname="{ALERT}", alertstate="firing", instance="{metrics}"}}')
        cluster.start(0)
        wait_for_series(f"{gauge} == 0 and on () absent({alert})")
        server.wait_serving()
    typer.echo(f"{ALERT} fired and was resolved")


if __name__ == "__main__":
    typer.run(main)
