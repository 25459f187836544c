"""Runs one harness under atheris, and records its findings."""

from __future__ import annotations

import importlib
import inspect
import logging
import os
import random
import re
import resource
import signal
import time
import traceback
import warnings
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import atheris

from tests.campaigns.fuzz.harness import Harness

MAX_INPUT_CPU_SECONDS = 2.0
MAX_MEMORY_BYTES = 2 << 30
#: libFuzzer's own limit, in wall time, ends a loop in C code, where Python handles no signal.
MAX_INPUT_WALL_SECONDS = 300
#: A string that is not a key, a number, a constant, or an innermost array or object.
JSON_VALUE = re.compile(rb'(?<=[:,\[ ])(?:"[^"]*"(?!:)|[\d.]+|null|true|false|\[[^\[\]]*\]|\{[^{}]*\})')
UNUSUAL_VALUES = (*rb'null true [] [[]] {} "" "\ud800" 0 1 -1 1.0 -1e999 NaN'.split(), b"9" * 400, b"[" * 2000)


class TooSlow(BaseException):
    """An input has exceeded MAX_INPUT_CPU_SECONDS. An `except Exception` in a parser must not catch this."""


class Run:
    """Counts executions and findings, and exits the process after `seconds` of CPU time."""

    def __init__(self, harness: Harness, seconds: float, findings: Path) -> None:
        self._harness = harness
        self._name = type(harness).__name__
        self._seconds = seconds
        self._findings = findings
        self._saved: set[Path] = set()
        self._executions = self._accepted = 0
        self._started_at = time.process_time()

    def execute(self, data: bytes) -> None:
        self._executions += 1
        signal.setitimer(signal.ITIMER_PROF, MAX_INPUT_CPU_SECONDS)
        try:
            self._accepted += self._harness.execute(data)
        except (Exception, TooSlow) as error:
            self._save_finding(data, error)
        signal.setitimer(signal.ITIMER_PROF, 0)
        if (seconds := time.process_time() - self._started_at) >= self._seconds:
            print(
                f"{self._name}: {self._executions:,} executions in {seconds:.0f} CPU seconds, "
                f"{self._accepted:,} accepted, {len(self._saved)} findings",
                flush=True,
            )
            os._exit(bool(self._saved))

    def _save_finding(self, data: bytes, error: BaseException) -> None:
        *_, (frame, line) = traceback.walk_tb(error.__traceback__)
        source = Path(frame.f_code.co_filename).stem
        path = self._findings / f"{self._name}-{type(error).__name__}-{source}-{line}"
        if path not in self._saved:
            self._saved.add(path)
            path.write_bytes(data)
            print(f"finding {path}: {error!a:.200}", flush=True)


def instrument_module(name: str) -> None:
    """Report the coverage of a module's functions and methods to libFuzzer."""
    module = importlib.import_module(name)
    for value in list(vars(module).values()):
        for member in vars(value).values() if inspect.isclass(value) else [value]:
            function = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
            if inspect.isfunction(function) and function.__code__.co_filename == module.__file__:
                atheris.instrument_func(function)


def raise_too_slow(*_: object) -> None:
    raise TooSlow


def mutate_json(seeds: Sequence[bytes], data: bytes, max_bytes: int, random_seed: int) -> bytes:
    """Replace one JSON value, or in half of the calls apply libFuzzer's own mutations."""
    rng = random.Random(random_seed)
    data = rng.choice([data, rng.choice(seeds)])  # most of the corpus is no longer JSON
    if rng.random() < 0.5 and (value := JSON_VALUE.search(data, rng.randint(0, len(data)))):
        return (data[: value.start()] + rng.choice(UNUSUAL_VALUES) + data[value.end() :])[:max_bytes]
    return atheris.Mutate(data, max_bytes)


def fuzz(cls: type[Harness], seconds: float, directory: Path, findings: Path) -> None:
    """Fuzz a harness in the empty `directory`. Exits the process, with status 0 if there is no finding."""
    logging.disable()
    warnings.simplefilter("ignore")
    (directory / "files").mkdir()
    name, harness = cls.__name__, cls(directory / "files")
    for module in harness.modules:
        instrument_module(f"raftstorage.{module}")
    (corpus := directory / "corpus").mkdir()
    for number, seed in enumerate(harness.seeds):
        (corpus / str(number)).write_bytes(seed)
    resource.setrlimit(resource.RLIMIT_DATA, (MAX_MEMORY_BYTES, MAX_MEMORY_BYTES))
    signal.signal(signal.SIGPROF, raise_too_slow)
    flags = [
        f"-artifact_prefix={findings}/{name}-",
        f"-max_len={harness.max_input_bytes}",
        f"-timeout={MAX_INPUT_WALL_SECONDS}",
        "-len_control=0",
        "-verbosity=0",
    ]
    mutator = {"custom_mutator": partial(mutate_json, harness.seeds)} if harness.has_json else {}
    atheris.Setup([name, str(corpus), *flags], Run(harness, seconds, findings).execute, **mutator)
    atheris.Fuzz()
