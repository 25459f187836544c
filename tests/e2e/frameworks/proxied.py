"""Runs nginx in front of nodes, with the configuration from docs/operations/systemd.md."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from raftstorage.ops.local import free_ports

from tests.support.commands import ForkedCluster
from tests.support.downloads import download_tool
from tests.support.manual import read_blocks

FRAME = """
daemon off;
master_process off;
pid {home}/pid;
error_log {home}/errors;
events {{ worker_connections 1000; }}
http {{
    access_log off;
    client_body_temp_path {home}/request;
    proxy_temp_path {home}/proxy;
    fastcgi_temp_path {home}/fastcgi;
    uwsgi_temp_path {home}/uwsgi;
    scgi_temp_path {home}/scgi;
    {more}
    {servers}
}}
"""


class Nginx:
    """An nginx process. `before` maps each port to its upstream addresses, and `more` adds global settings."""

    def __init__(self, home: Path, before: Mapping[int, Sequence[str]], more: str = "") -> None:
        home.mkdir()
        (server,) = read_blocks("operations/systemd.md", language="nginx")
        servers = []
        for port, nodes in before.items():
            servers.append(f"upstream nodes-{port} {{ {' '.join(f'server {node};' for node in nodes)} }}")
            listens = re.sub(r"listen \S+", f"listen 127.0.0.1:{port}", server)
            servers.append(re.sub(r"grpc://[^;]+", f"grpc://nodes-{port}", listens))
        settings = home / "nginx.conf"
        settings.write_text(FRAME.format(home=home, more=more, servers="\n".join(servers)))
        command = [download_tool("nginx.py"), "-e", home / "errors", "-p", home, "-c", settings]
        subprocess.run([*command, "-t"], check=True, capture_output=True)
        self._process = subprocess.Popen(["setpriv", "--pdeathsig", "KILL", *command])

    def close(self) -> None:
        self._process.kill()
        self._process.wait()


class ProxiedCluster(ForkedCluster):
    """Three nodes that each advertise an nginx address. The address `one` balances across all nodes."""

    def __init__(self, directory: Path) -> None:
        *self._proxies, one = free_ports(4)
        self.one = f"127.0.0.1:{one}"
        super().__init__(3, directory / "cluster")
        own = [super(ProxiedCluster, self).address(i) for i in range(3)]
        before = {port: [node] for port, node in zip(self._proxies, own, strict=True)}
        self._nginx = Nginx(directory / "nginx", {**before, one: own})

    def address(self, i: int) -> str:
        return f"127.0.0.1:{self._proxies[i]}"

    def command(self, i: int) -> list[str]:
        return [*super().command(i), "--listen", super().address(i)]

    def close(self) -> None:
        super().close()
        self._nginx.close()
