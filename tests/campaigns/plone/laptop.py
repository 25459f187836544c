"""Types the guide's trial on a laptop, in a mock of a Cookieplone backend with real Plone."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.campaigns.plone.editors import Editors
from tests.campaigns.plone.site import DEFAULT_RETRIES, EXAMPLE, ROOT, TIMEOUT_SECONDS, Site, fetch_json
from tests.campaigns.systemd.manual import OPERATING_PLONE, TRYING_PLONE
from tests.support.manual import read_blocks
from tests.support.polling import wait_for
from tests.support.ports import find_consecutive_ports

EMBEDDED, UP, ON_CLUSTER, END = read_blocks(TRYING_PLONE)
INSTALL_FOR_COPY = read_blocks(OPERATING_PLONE, "Copy production")[0]
#: Cookieplone's templates install robotframework-browser, which pins these exactly.
PINS = "grpcio==1.81.0 protobuf==6.33.6"
#: The paths are the defaults of cookiecutter-zope-instance.
STORAGE = "<filestorage>\npath {var}/filestorage/Data.fs\nblob-dir {var}/blobs\n</filestorage>"


class Trial:
    """A developer's project in `directory`, which also keeps each terminal's output."""

    def __init__(self, directory: Path, saves: int, seed: int) -> None:
        self._directory, self._backend, self._saves = directory, directory / "backend", saves
        self._site = Site(self._backend, self._backend / ".venv/bin", instances=["instance"])
        self._editors = Editors(2 * self._site.urls, seed)  # one process both saves and reads
        self._port = find_consecutive_ports(3)

    def run(self) -> None:
        self._create_project()
        files, items = self._read_project(), self._editors.items
        packages = self._list_packages()
        for stage in (self.try_embedded, self.kill_leader, self.end_trial, self.install_for_copy):
            self._editors.items = dict(items)
            stage()
            assert not (replaced := packages - self._list_packages()), f"{replaced} were replaced"
            print(f"== {stage.__name__}: passed", flush=True)
        assert self._read_project() == files, "the trial has changed the project"
        with self._site:
            self._site.start()
            self._editors.check_site()
        print(f"{len(self._editors.saves)} saves, no failed request, {len(files)} files unchanged", flush=True)

    def try_embedded(self) -> None:
        with self._open_terminal("embedded", EMBEDDED, "Serving on"):
            assert "instance/trial/data" in self._read_storage_name()
            self._edit_and_check()

    def kill_leader(self) -> None:
        with (
            self._open_terminal("up", f"{UP.strip()} --port {self._port}", " leads") as log,
            self._open_terminal("on-cluster", ON_CLUSTER, "Serving on"),
        ):
            with self._editors.editing():
                self._editors.wait_for_saves(self._saves // 2)
                leader = re.findall(r"node (\d) leads", log.read_text())[-1]
                (pid,) = re.findall(rf"node {leader} is up .* process (\d+)", log.read_text())
                os.kill(int(pid), signal.SIGKILL)
                self._editors.wait_for_saves(self._saves)
            self._editors.check_site()
            assert f"node {leader} has exited" in log.read_text()

    def end_trial(self) -> None:
        self._type(END)

    def install_for_copy(self) -> None:
        """Type the installation of "Copy production" twice: without RaftStorage in the project, and with it."""
        self._type("uv pip uninstall -q --python .venv grpcio-health-checking grpcio-reflection")
        self._type(f"uv build -q --wheel -o vendor '{self._directory}/checkout'")
        self._type(f"{2 * INSTALL_FOR_COPY}rm -r vendor")
        self._type(".venv/bin/python -c 'import obstore, raftstorage.node.service.server'")

    def _list_packages(self) -> set[str]:
        command = ["uv", "pip", "freeze", "--python", ".venv"]
        return set(subprocess.check_output(command, cwd=self._backend, text=True).splitlines())

    def _read_storage_name(self) -> str:
        return str(fetch_json(f"{self._site.urls[0]}/++api++/@database")["db_name"])

    def _create_project(self) -> None:
        # The installation builds in the checkout, so it gets a copy.
        ignored = shutil.ignore_patterns(".*", "build", "tests", "__pycache__")
        shutil.copytree(ROOT, self._directory / "checkout", ignore=ignored)
        (self._backend / "instance/var/filestorage").mkdir(parents=True)
        self._type(f"uv venv -q --python '{sys.executable}'")
        self._type(f"uv pip install -q --python .venv -c '{EXAMPLE}/constraints.txt' Plone")
        self._type(f"uv pip install -q --python .venv {PINS}")
        self._site.generate(STORAGE)
        self._site.create()
        with self._site:
            self._site.start()
            assert "Data.fs" in self._read_storage_name()
            self._editors.create_folder()
            self._edit_and_check()

    def _read_project(self) -> dict[Path, bytes]:
        """Return all files except the environment, the compiled templates, and the pid file of each Zope run."""
        tops = [each for each in self._backend.iterdir() if each.name not in (".venv", "templates")]
        paths = [path for top in tops for path in (top, *top.rglob("*")) if path.name != "Z4.pid"]
        return {path: path.read_bytes() for path in paths if path.is_file()}

    def _edit_and_check(self) -> None:
        with self._editors.editing():
            self._editors.wait_for_saves(self._saves)
        self._editors.check_site()

    def _type(self, commands: str) -> None:
        subprocess.run(["bash", "-ec", commands], cwd=self._backend, check=True)

    @contextmanager
    def _open_terminal(self, name: str, commands: str, ready: str) -> Iterator[Path]:
        """Type `commands`, yield their log once it contains `ready`, and finally press Ctrl-C."""
        commands = re.sub(r":(744\d)", lambda port: f":{int(port[1]) - 7441 + self._port}", commands)
        commands = commands.replace("CHECKOUT", str(self._directory / "checkout"))
        log = self._directory / f"{name}.log"
        with log.open("wb") as output:
            shell = subprocess.Popen(
                ["env", "--default-signal=INT", "bash", "-ec", commands],  # a background job ignores Ctrl-C
                cwd=self._backend,
                env=os.environ | DEFAULT_RETRIES,
                stdout=output,
                stderr=output,
                process_group=0,
            )
        try:
            wait_for(lambda: ready in log.read_text() or shell.poll() is not None, name, timeout=TIMEOUT_SECONDS)
            assert shell.poll() is None, log.read_text()
            yield log
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGINT)
            shell.wait(TIMEOUT_SECONDS)
