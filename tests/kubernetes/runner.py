"""Starts the cluster and runs the checks. This module is PID 1 of the namespaces that `__main__.py` creates."""

from __future__ import annotations

import os
import sys
import threading
import time
import traceback
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path

from tests.kubernetes import manual
from tests.kubernetes.checks import CHECKS, EXCLUSIVE, LANES, WITH_OBJECT_STORE
from tests.kubernetes.images import NAME as IMAGE
from tests.kubernetes.machine import Machine
from tests.kubernetes.recovery import object_store
from tests.kubernetes.release import Release, report


@contextmanager
def step(name: str) -> Iterator[None]:
    threading.current_thread().name = name
    began = time.monotonic()
    yield
    report(f"ok in {time.monotonic() - began:.0f} s, load average {os.getloadavg()[0]:.1f}")


def run_lane(objects: Release, names: Iterable[str]) -> bool:
    """Run checks in order, and return whether all passed. Stops at a failure, which may leave any state behind."""
    try:
        for name in names:
            with step(name):
                CHECKS[name](objects)
    except Exception:
        report(f"FAILED\n{traceback.format_exc()}")
        print_diagnostics(objects)
        return False
    return True


def install(objects: Release) -> None:
    """Enforce Pod Security `restricted`, and install the manual's release with TLS."""
    objects.prepare_namespace()
    assert "violates PodSecurity" in objects.sh(f"kubectl run unconfined --image {IMAGE}", fails=True)
    objects.issue_certificate()
    objects.sh("raftstorage certs issue checks --role writer")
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


def exit_when_stdin_closes() -> None:
    """Exit when the parent process is gone. This also terminates all other processes in the namespaces."""
    os.read(sys.stdin.fileno(), 1)
    os._exit(1)


def main(directory: str, archives: str, *names: str) -> int:
    threading.Thread(target=exit_when_stdin_closes, daemon=True).start()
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
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
