"""Fuzzes the project's own parsers, in one process at a time. Needs Linux and `pip install atheris`.

    python -m tests.campaigns.fuzz [TARGET ...] [--seconds 120] [--findings build/fuzz]
    python -m tests.campaigns.fuzz --replay FILE

A finding is an error that the parser does not allow, a wrong result, or excessive use of time or memory. The first
input of each kind of finding is saved, and the run continues. Exits with status 0 if there is no finding.
"""

from __future__ import annotations

import argparse
import multiprocessing
import tempfile
from pathlib import Path

from tests.campaigns.fuzz.harness import Harness
from tests.campaigns.fuzz.targets import HARNESSES, TARGETS


def run_harness(cls: type[Harness], seconds: float, findings: Path) -> bool:
    """Fuzz in a child process, because libFuzzer never returns. Return whether the harness has passed."""
    from tests.campaigns.fuzz.runner import fuzz  # a replay needs no atheris

    with tempfile.TemporaryDirectory(prefix="raftstorage-fuzz-") as directory:
        arguments = cls, seconds, Path(directory), findings
        child = multiprocessing.get_context("fork").Process(target=fuzz, args=arguments, daemon=True)
        child.start()
        child.join()
    return child.exitcode == 0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("targets", nargs="*", metavar="TARGET", help=f"default: {' '.join(TARGETS)}")
    parser.add_argument("--seconds", type=float, default=120, help="CPU seconds per target")
    parser.add_argument("--findings", type=Path, default=Path("build/fuzz"), help="directory for failing inputs")
    parser.add_argument("--replay", type=Path, metavar="FILE", help="run one saved input, and show its traceback")
    options = parser.parse_args()
    if unknown := [name for name in options.targets if name not in TARGETS]:
        parser.error(f"unknown target {unknown[0]!r}: choose from {', '.join(TARGETS)}")
    if options.replay:
        if (cls := HARNESSES.get(options.replay.name.partition("-")[0])) is None:
            parser.error(f"cannot replay {options.replay}: its name must begin with a harness, as in Records-1")
        with tempfile.TemporaryDirectory() as directory:
            is_accepted = cls(Path(directory)).execute(options.replay.read_bytes())
        print(f"no finding: the input is {'accepted' if is_accepted else 'refused'}")
        return
    options.findings.mkdir(parents=True, exist_ok=True)
    failed = [
        f"{name} ({cls.__name__})"
        for name in options.targets or TARGETS
        for cls in TARGETS[name]
        if not run_harness(cls, options.seconds / len(TARGETS[name]), options.findings)
    ]
    if failed:
        raise SystemExit(f"failed: {', '.join(failed)}. The inputs are in {options.findings}")


if __name__ == "__main__":
    main()
