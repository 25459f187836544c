"""Runs Plone under waitress, and calls its REST API."""

from __future__ import annotations

import base64
import json
import os
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from raftstorage.ops.local import free_ports

ROOT = Path(__file__).parents[3]
EXAMPLE = ROOT / "helm" / "examples" / "plone"
PROGRAMS = Path(sys.executable).parent
PASSWORD = "admin"  # noqa: S105
TIMEOUT_SECONDS = 600
#: On the cluster, Zope retries as often as by default. The old storages, which are not under test, have no
#: reservations and need more retries.
DEFAULT_RETRIES, OLD_STORAGE_RETRIES = {"CONFLICT_RETRIES": "3"}, {"CONFLICT_RETRIES": "30"}
ZOPE_CONF = """\
instancehome {home}
max-conflict-retries $(CONFLICT_RETRIES)
<environment>
  CHAMELEON_CACHE {templates}
</environment>
<zodb_db main>
  mount-point /
  cache-size 50000
{storage}
</zodb_db>
"""

_opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def fetch(url: str, method: str = "GET", body: object = None, accept: str = "application/json") -> bytes:
    """Send a request as the administrator, and return the response's body. Raises HTTPError if it fails."""
    login = base64.b64encode(f"admin:{PASSWORD}".encode()).decode()
    headers = {"Accept": accept, "Content-Type": "application/json", "Authorization": f"Basic {login}"}
    content = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, content, headers, method=method)  # noqa: S310
    with _opener.open(request, timeout=TIMEOUT_SECONDS) as response:
        return bytes(response.read())


def fetch_json(url: str) -> Any:
    return json.loads(fetch(url))


class Server:
    """A process that serves the site /Plone on `port`. Its output is appended to `log`."""

    def __init__(self, command: Sequence[object], port: int, log: Path, environment: Mapping[str, str]) -> None:
        self.url = f"http://127.0.0.1:{port}/Plone"
        self._log = log
        with log.open("ab") as output:
            self._process = subprocess.Popen(
                list(map(str, command)), cwd=log.parent, env=os.environ | environment, stdout=output, stderr=output
            )

    def wait_serving(self) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            try:
                fetch(self.url, accept="text/html")
                return
            except urllib.error.URLError as error:
                is_starting = isinstance(error.reason, ConnectionRefusedError) and self._process.poll() is None
                if not is_starting or time.monotonic() > deadline:
                    raise RuntimeError(f"Plone did not start: see {self._log}") from error
            time.sleep(0.1)  # poll, because waitress does not signal that it is listening

    def stop(self) -> None:
        self._process.terminate()
        self._process.wait()


class Site:
    """Plone instances in `directory`, each with its own process and blob cache.

    `programs` is the directory of Plone's commands.
    """

    def __init__(
        self, directory: Path, programs: Path = PROGRAMS, instances: Sequence[str] = ("instance-0", "instance-1")
    ) -> None:
        self._directory = directory
        self._programs = programs
        self._ports = dict(zip(map(directory.joinpath, instances), free_ports(len(instances)), strict=True))
        self._servers: list[Server] = []
        self.urls = [f"http://127.0.0.1:{port}/Plone" for port in self._ports.values()]

    def generate(self, storage: str) -> None:
        """Write the instances' configuration, without the filter. `{var}` in `storage` is a directory."""
        templates = self._directory / "templates"
        ini = (EXAMPLE / "zope.ini").read_text().replace("    egg:raftstorage#reservations\n", "")
        for home, port in self._ports.items():
            for path in (home / "etc", home / "var", templates):
                path.mkdir(parents=True, exist_ok=True)
            section = storage.format(var=home / "var")
            (home / "etc/zope.conf").write_text(ZOPE_CONF.format(home=home, templates=templates, storage=section))
            (home / "etc/zope.ini").write_text(ini.replace("0.0.0.0:8080", f"127.0.0.1:{port}"))

    def use_raftstorage(self) -> None:
        """Run the guide's script on each instance."""
        for home in self._ports:
            subprocess.run(["sh", ROOT / "docs/examples/use-raftstorage.sh", home], check=True)

    def create(self) -> None:
        conf = next(iter(self._ports)) / "etc/zope.conf"
        environment = os.environ | OLD_STORAGE_RETRIES | {"ADMIN_PASSWORD": PASSWORD}
        with (self._directory / "create.log").open("wb") as log:
            command = [self._programs / "zconsole", "run", conf, EXAMPLE / "create_site.py"]
            subprocess.run(command, env=environment, stderr=log, check=True)

    def start(self, uri: str | None = None) -> None:
        """Start the processes, with `uri` as RAFTSTORAGE_URI, and wait until each has served the front page."""
        environment = OLD_STORAGE_RETRIES if uri is None else DEFAULT_RETRIES | {"RAFTSTORAGE_URI": uri}
        for home, port in self._ports.items():
            command = [self._programs / "runwsgi", home / "etc/zope.ini"]
            self._servers.append(Server(command, port, home / "log", environment))
        for server in self._servers:
            server.wait_serving()

    def stop(self) -> None:
        while self._servers:
            self._servers.pop().stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
