"""Runs one target under atheris, and records its findings."""

from __future__ import annotations

import importlib
import inspect
import logging
import os
import resource
import signal
import time
import traceback
import warnings
from pathlib import Path

import atheris

from tests.campaigns.fuzz.targets import Target

MAX_INPUT_CPU_SECONDS = 2.0
MAX_MEMORY_BYTES = 2 << 30
#: libFuzzer's own limit, in wall time, ends a loop in C code, where Python handles no signal.
MAX_INPUT_WALL_SECONDS = 300
#: Coverage gives no guidance inside `json`, which is written in C, so libFuzzer inserts these tokens.
JSON_TOKENS = b"null", b"true", b"[]", b"{}", b'""', b"-1", b"e999", b"NaN", b"\\ud800", b"9" * 60, b"[" * 60


class TooSlow(BaseException):
    """An input has exceeded MAX_INPUT_CPU_SECONDS. An `except Exception` in a parser must not catch this."""


class Run:
    """Counts executions and findings, and exits the process after `seconds` of CPU time."""

    def __init__(self, target: Target, seconds: float, findings: Path) -> None:
        self._target = target
        self._seconds = seconds
        self._findings = findings
        self._saved: set[Path] = set()
        self._executions = self._accepted = 0
        self._started_at = time.process_time()

    def execute(self, data: bytes) -> None:
        self._executions += 1
        signal.setitimer(signal.ITIMER_PROF, MAX_INPUT_CPU_SECONDS)
        try:
            self._accepted += self._target.execute(data)
        except (Exception, TooSlow) as error:
            self._save_finding(data, error)
        signal.setitimer(signal.ITIMER_PROF, 0)
        if (seconds := time.process_time() - self._started_at) >= self._seconds:
            print(
                f"{self._target.name}: {self._executions:,} executions in {seconds:.0f} CPU seconds, "
                f"{self._accepted:,} accepted, {len(self._saved)} findings",
                flush=True,
            )
            os._exit(bool(self._saved))

    def _save_finding(self, data: bytes, error: BaseException) -> None:
        *_, (frame, line) = traceback.walk_tb(error.__traceback__)
        source = Path(frame.f_code.co_filename).stem
        path = self._findings / f"{self._target.name}-{type(error).__name__}-{source}-{line}"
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


def fuzz(name: str, seconds: float, directory: Path, findings: Path) -> None:
    """Fuzz a target in the empty `directory`. Exits the process, with status 0 if there is no finding."""
    logging.disable()
    warnings.simplefilter("ignore")
    target = Target(name, directory)
    for module in target.modules:
        instrument_module(module)
    (corpus := directory / "corpus").mkdir()
    for number, seed in enumerate(target.seeds):
        (corpus / str(number)).write_bytes(seed)
    escaped = ("".join(f"\\x{byte:02x}" for byte in token) for token in JSON_TOKENS)
    (dictionary := directory / "dictionary").write_text("".join(f'"{token}"\n' for token in escaped))
    resource.setrlimit(resource.RLIMIT_DATA, (MAX_MEMORY_BYTES, MAX_MEMORY_BYTES))
    signal.signal(signal.SIGPROF, raise_too_slow)
    flags = [
        f"-artifact_prefix={findings}/{name}-",
        f"-dict={dictionary}",
        f"-max_len={target.max_input_bytes}",
        f"-timeout={MAX_INPUT_WALL_SECONDS}",
        "-len_control=0",
        "-verbosity=0",
    ]
    atheris.Setup([name, str(corpus), *flags], Run(target, seconds, findings).execute)
    atheris.Fuzz()
