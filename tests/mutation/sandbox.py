"""Runs pytest on a temporary copy of the checkout, so that a mutant never touches the checkout itself.

The copy is the tests' working directory, and comes first on the PYTHONPATH of their subprocesses. Each run has an
empty TMPDIR and HOME. Runs are forked from this process, which imports only the product's dependencies.
"""

from __future__ import annotations

import ctypes
import gc
import importlib.util
import json
import os
import resource
import select
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

import psutil
import pytest
from hypothesis import Phase, settings

from tests.mutation.areas import PACKAGES

PRELOADED = """BTrees.OOBTree ZODB.DB cryptography.x509 google.protobuf.json_format grpc.aio hypothesis.stateful
    matplotlib.font_manager prometheus_client rich.console rocksdict typer""".split()  # noqa: SIM905
#: How long collection, and a test without a limit of its own, may take.
DEFAULT_LIMIT_SECONDS = 60.0
#: A mutant's endless loop may also allocate or write without end.
MAX_MEMORY_BYTES = MAX_FILE_BYTES = 2 << 30
PR_SET_CHILD_SUBREAPER = 36


@dataclass(frozen=True)
class Result:
    #: The test's node id. It is empty if pytest failed before the first test.
    test: str
    #: One of "passed", "skipped", "failed" and "hung".
    outcome: str
    seconds: float = 0.0
    message: str = ""
    #: The numbers of the probes that the test reached.
    probes: Sequence[int] = ()


def read_clock(pid: int) -> float:
    """Return seconds on a clock that stops while the process waits for a CPU, as if the machine were idle."""
    return time.monotonic() - int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9


class Reporter:
    """A pytest plugin that selects and orders the tests, and writes a line when each starts and ends."""

    def __init__(self, pipe: int, selected: Sequence[str], take_probes: Callable[[], list[int]]) -> None:
        self._pipe = os.fdopen(pipe, "w", buffering=1)
        self._order = {test: position for position, test in enumerate(selected)}
        self._take_probes = take_probes
        self._started_at = 0.0
        self._outcome = "passed"

    def _send(self, **fields: object) -> None:
        self._pipe.write(json.dumps(fields) + "\n")

    def pytest_configure(self) -> None:
        if conftest := sys.modules.get("tests.conftest"):
            conftest._is_in_memory = lambda directory: False  # or clusters would leave TMPDIR for /var/tmp

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        def find_position(item: pytest.Item) -> int | None:
            names = (item.nodeid, item.nodeid.partition("[")[0], item.nodeid.partition("::")[0])
            return next((self._order[name] for name in names if name in self._order), None)

        items[:] = sorted((item for item in items if find_position(item) is not None), key=find_position)

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._started_at, self._outcome = read_clock(os.getpid()), "passed"
        self._send(test=nodeid)

    def pytest_runtest_logfinish(self) -> None:
        if self._outcome == "failed":
            self._take_probes()  # or they would count for the next test

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if self._outcome == "failed":
            return
        if not report.passed:
            self._outcome = report.outcome
        if report.failed:  # immediately, because the teardown may hang
            crash = getattr(report.longrepr, "reprcrash", None)
            message = crash.message if crash else report.longreprtext
            self._send(test=report.nodeid, outcome="failed", message=message[:300])
        elif report.when == "teardown":
            seconds = max(0.0, read_clock(os.getpid()) - self._started_at)
            self._send(test=report.nodeid, outcome=self._outcome, seconds=seconds, probes=self._take_probes())


class Sandbox:
    def __init__(self, checkout: Path, directory: Path) -> None:
        self.root = directory / "checkout"
        self._temporary = directory / "tmp"
        self._output = directory / "output"
        self._links = self.root / "build/links"
        #: The directory of the namespace package.
        self.package = self._links / "raftstorage"
        ignored = shutil.ignore_patterns(".*", "build", "dist", "wheelhouse")
        shutil.copytree(checkout, self.root, ignore=ignored, symlinks=True)
        self.package.mkdir(parents=True)
        for name in PACKAGES:
            (self.package / name).symlink_to(self.root / name)

    @contextmanager
    def replace(self, sources: Mapping[str, bytes]) -> Iterator[None]:
        """Give these modules of the copy another source for a while."""
        originals = {module: (self.root / module).read_bytes() for module in sources}
        self._write(sources)
        try:
            yield
        finally:
            self._write(originals)

    def _write(self, sources: Mapping[str, bytes]) -> None:
        for module, source in sources.items():
            path = self.root / module
            path.write_bytes(source)
            # Bytecode is validated by size and whole seconds, which a mutant may share with its original.
            Path(importlib.util.cache_from_source(str(path))).unlink(missing_ok=True)

    def run(
        self,
        tests: Sequence[str],
        limits: Mapping[str, float],
        *,
        default_limit: float = DEFAULT_LIMIT_SECONDS,
        stop_at_failure: bool = True,
        take_probes: Callable[[], list[int]] = list,
    ) -> list[Result]:
        """Run tests or test files in this order. A test that exceeds its limit in seconds ends the run."""
        self._temporary.mkdir()
        reading, writing = os.pipe()
        sys.stdout.flush()
        if (pid := os.fork()) == 0:
            self._run_pytest(tests, Reporter(writing, tests, take_probes))
        os.close(writing)
        results = []
        try:
            for result in self._watch(psutil.Process(pid), reading, lambda test: limits.get(test, default_limit)):
                results.append(result)
                if stop_at_failure and result.outcome == "failed":
                    break
        finally:
            os.close(reading)
            _kill_descendants()
            shutil.rmtree(self._temporary)
        return results

    def _run_pytest(self, tests: Sequence[str], reporter: Reporter) -> NoReturn:
        status = 1
        try:
            os.setsid()
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            output = os.open(self._output, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
            os.dup2(output, 1)
            os.dup2(output, 2)
            os.chdir(self.root)
            resource.setrlimit(resource.RLIMIT_FSIZE, (MAX_FILE_BYTES, resource.RLIM_INFINITY))
            os.environ.update(TMPDIR=str(self._temporary), HOME=str(self._temporary), PYTHONPATH=str(self._links))
            os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
            tempfile.tempdir, sys.dont_write_bytecode = None, False
            sys.path[:1] = [str(self._links), str(self.root)]
            for name in [name for name in sys.modules if name.partition(".")[0] in ("tests", "raftstorage")]:
                del sys.modules[name]
            files = dict.fromkeys(test.partition("::")[0] for test in tests)
            options = ["-q", "--assert=plain", "--tb=line", "-p", "no:cacheprovider", "-p", "no:xdist"]
            status = pytest.main([*options, *files], plugins=[reporter])
        except BaseException:
            traceback.print_exc()
        finally:
            sys.stdout.flush()
            os._exit(status)

    def _watch(self, process: psutil.Process, pipe: int, get_limit: Callable[[str], float]) -> Iterator[Result]:
        """Yield the results that the Reporter writes, and one more if pytest hangs or dies."""
        test, is_running, unread = "", True, b""
        deadline = read_clock(process.pid) + DEFAULT_LIMIT_SECONDS
        while True:
            has_exited = process.status() == psutil.STATUS_ZOMBIE
            if select.select([pipe], [], [], 0.1)[0] and (data := os.read(pipe, 1 << 20)):
                *lines, unread = (unread + data).split(b"\n")
                for fields in map(json.loads, lines):
                    test, is_running = fields["test"], "outcome" not in fields
                    deadline = read_clock(process.pid) + get_limit(test)
                    if not is_running:
                        yield Result(**fields)
            elif has_exited:
                if is_running:
                    yield Result(test, "failed", message=self._output.read_text(errors="replace")[-1000:])
                return
            elif read_clock(process.pid) > deadline or process.memory_info().rss > MAX_MEMORY_BYTES:
                if is_running:
                    yield Result(test, "hung")
                return
            else:
                time.sleep(0.01)  # a closed pipe is always readable


def _kill_descendants() -> None:
    while descendants := psutil.Process().children(recursive=True):
        for process in descendants:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        psutil.wait_procs(descendants, timeout=1)


@contextmanager
def open_sandbox(checkout: Path) -> Iterator[Sandbox]:
    """Copy the checkout. The calling process must have no children of its own, because each run kills them."""
    # Nodes start their own sessions. As a subreaper, this process still finds them after their parent has died.
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    for name in PRELOADED:
        with suppress(ImportError):  # preloading only saves time
            importlib.import_module(name)
    settings.register_profile("unshrunk", phases=[Phase.explicit, Phase.generate])
    settings.load_profile("unshrunk")
    gc.freeze()
    with tempfile.TemporaryDirectory(prefix="mutation-") as directory:
        Path(directory).chmod(0o755)  # some tests switch to another user
        yield Sandbox(checkout, Path(directory))
