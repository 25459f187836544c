"""Starts the cluster and runs the checks. This module is PID 1 of the namespaces that `__main__.py` creates."""

from __future__ import annotations

import importlib
import os
import queue
import sys
import threading
import time
import traceback
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path

from tests.campaigns.kubernetes import manual
from tests.campaigns.kubernetes.checks import EXCLUSIVE, LANES, WITH_OBJECT_STORE
from tests.campaigns.kubernetes.images import NAME as IMAGE
from tests.campaigns.kubernetes.machine import Machine
from tests.campaigns.kubernetes.recovery import object_store
from tests.campaigns.kubernetes.release import Release, report

#: The modules that hold the state of the cluster, and are therefore never loaded again.
CLUSTER_MODULES = {f"tests.campaigns.kubernetes.{name}" for name in ("api", "machine", "workers")}


@contextmanager
def step(name: str) -> Iterator[None]:
    threading.current_thread().name = name
    began = time.monotonic()
    yield
    report(f"ok in {time.monotonic() - began:.0f} s, load average {os.getloadavg()[0]:.1f}")


def run_lane(objects: Release, names: Iterable[str]) -> bool:
    """Run checks in order, and return whether all passed. Stops at a failure, which may leave any state behind."""
    try:
        checks = importlib.import_module("tests.campaigns.kubernetes.checks").CHECKS  # see `run_on_request`
        for name, *first_step in (each.split(":") for each in names):
            with step(name):
                checks[name](objects, *first_step)
    except Exception:
        report(f"FAILED\n{traceback.format_exc()}")
        print_diagnostics(objects)
        return False
    return True


def install(objects: Release) -> None:
    """Enforce Pod Security `restricted`, and install the manual's release with its defaults."""
    objects.prepare_namespace()
    assert "violates PodSecurity" in objects.sh(f"kubectl run unconfined --image {IMAGE}", fails=True)
    objects.sh(f"{manual.span('backup keygen')}; {manual.span('secret generic encryption')}")
    objects.install()
    with objects.root() as root:
        root["greeting"] = "hello"


def print_diagnostics(objects: Release) -> None:
    for line in objects.machine.ended():
        print(f"exited unexpectedly: {line}")
    print(
        objects.sh("kubectl get pods -Ao wide; kubectl get events -A --field-selector type=Warning | tail -n 15")
    )
    logs = (
        "kubectl logs -n $each -l '!none' --all-containers --prefix --tail=5 --ignore-errors | cut -c-400 || true"
    )
    print(objects.sh(f"for each in $(kubectl get ns -o jsonpath='{{..metadata.name}}'); do {logs}; done"))


def read_requests(requests: queue.SimpleQueue[str]) -> None:
    """Queue the lines of standard input, and exit at its end, which terminates everything in the namespaces."""
    with open(sys.stdin.fileno(), closefd=False) as lines:  # `sys.stdin` would be locked when Python exits
        for line in lines:
            requests.put(line)
    os._exit(1)


def run_on_request(objects: Release, requests: queue.SimpleQueue[str]) -> None:
    """Run the requested checks for ever, each time with the code that is on disk then."""
    while True:
        print("the cluster is kept: enter CHECK or CHECK:STEP", flush=True)
        names = requests.get().split()
        for module in [each for each in sys.modules if each.startswith("tests.campaigns.kubernetes.")]:
            if module not in CLUSTER_MODULES:
                del sys.modules[module]
                vars(sys.modules["tests.campaigns.kubernetes"]).pop(module.rpartition(".")[2], None)
        run_lane(objects, names)


def main(directory: str, archives: str, keep: str, *names: str) -> int:
    requests: queue.SimpleQueue[str] = queue.SimpleQueue()
    threading.Thread(target=read_requests, args=[requests], daemon=True).start()
    with step("start Kubernetes"):
        objects = Release(Machine(Path(directory), [*map(Path, archives.split(os.pathsep))]), "objects")
    with step("install"):
        install(objects)
    first, *lanes = ([name for name in lane if name in names] for lane in (EXCLUSIVE, *LANES))
    with (
        object_store(objects) if WITH_OBJECT_STORE & set(names) else nullcontext(),
        ThreadPoolExecutor() as threads,
    ):
        passed = run_lane(objects, first) and all(list(threads.map(partial(run_lane, objects), lanes)))
        print("all checks passed" if passed else "a check failed")
        if keep:
            run_on_request(objects, requests)
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
