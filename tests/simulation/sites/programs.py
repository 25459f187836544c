"""Runs blocking programs, such as commands and applications, with simulated time, threads and network."""

from __future__ import annotations

import _thread
import asyncio
import logging
import os
import random
import secrets
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, ExitStack, contextmanager, suppress
from queue import SimpleQueue
from types import ModuleType, SimpleNamespace
from typing import Any
from unittest import mock

from greenlet import getcurrent
from raftstorage.client.cluster import loop
from raftstorage.client.cluster import metrics as metrics_module
from raftstorage.client.cluster.streams import dialer, replicas
from raftstorage.ops.output import terminal
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.transport.relay import Route
from raftstorage.proto.util.threads import shared_lock

from tests.simulation.client import metrics
from tests.simulation.node import EPOCH, KILLED
from tests.simulation.sites import threads
from tests.simulation.sites.site import Site
from tests.simulation.sites.threads import SimThread
from tests.simulation.world import Exit, SimLoop, Violation, World

#: Prefixes of the modules that run inside programs, and are patched to use the simulation.
PATCHED_MODULE_PREFIXES = (
    "raftstorage.client.",
    "raftstorage.ops.backups.",
    "raftstorage.ops.commands.",
    "raftstorage.ops.retries",
    "raftstorage.ops.sites.",
    "raftstorage.ops.offloading.",
    "raftstorage.proto.stores.window",
)


class Program:
    """A process at the site `home`. `status` is None while it runs, and `output` has the lines that it has
    printed.
    """

    def __init__(self, programs: Programs, name: str, home: Site, main: Callable[[], object]) -> None:
        self.name = name
        self.home = home
        self.status: int | None = None
        self.output: list[str] = []
        self.has_dialled_other_site = False
        self.threads: list[SimThread] = []
        self._world = programs.world
        self._sites = programs.sites
        self.loop = self._world.new_loop(name, self.end)
        self._world.log(f"{name} starts")
        self.start_thread(lambda: self._run(main))

    def start_thread(self, work: Callable[[], object]) -> None:
        self.threads.append(SimThread(self.loop, work))

    def _run(self, main: Callable[[], object]) -> None:
        try:
            main()
        except CommandError as error:
            self.echo(str(error))
            raise Exit(error.exit_code) from None
        except Violation:
            raise
        except Exception as error:
            if terminal._is_storage_error(error):
                self.echo(str(error))
                raise Exit(1) from None
            raise Violation(f"{self.name} fails: {_describe_error(error)}") from error
        raise Exit(0)

    def echo(self, line: str) -> None:
        self.output.append(line)
        self._world.log(f"{self.name}: {line}")

    def pause(self, seconds: float) -> None:
        if self.status is None and not self.loop.paused:
            self._world.log(f"!! {self.name} is paused for {seconds:.3f} s")
            self.loop.paused = True
            self._world.after(seconds, lambda: setattr(self.loop, "paused", False))

    def end(self, status: int = KILLED) -> None:
        if self.status is None:
            self.status = status
            self._world.log(f"{self.name} {'is killed' if status == KILLED else f'exits with status {status}'}")
            self._world.drop(self.loop)
            for site in self._sites:
                site.network.on_process_exit(self.name)

    def dial(self, address: str | Route) -> AbstractAsyncContextManager[Any]:
        first = address.relay if isinstance(address, Route) else address
        site = next(each for each in (self.home, *self._sites) if each.has(first))  # a clone has equal addresses
        self.has_dialled_other_site |= site is not self.home
        return (site.network if site is self.home else site.link).dial(self.name, self.loop, address)


class Programs:
    """All programs that were started in a run."""

    def __init__(self, world: World, sites: Sequence[Site]) -> None:
        self.world = world
        self.sites = sites
        self._by_loop: dict[SimLoop, Program] = {}

    def start(self, name: str, home: Site, main: Callable[[], object]) -> Program:
        program = Program(self, name, home, main)
        self._by_loop[program.loop] = program
        return program

    @property
    def current(self) -> Program:
        running = asyncio.get_running_loop()
        assert isinstance(running, SimLoop)
        return self._by_loop[running]

    @contextmanager
    def in_simulation(self) -> Iterator[None]:
        """Replace every reference to a real clock, thread or network in the client's modules with a simulated
        one.
        """
        substitutes = {id(real): simulated for real, simulated in self._substitutes().items()}
        log = _Log(self)
        with ExitStack() as stack:
            stack.enter_context(mock.patch.object(os, "urandom", self.world.random("urandom").randbytes))
            # A module that is not patched would stop the whole simulation by sleeping.
            stack.enter_context(mock.patch.object(time, "sleep", side_effect=Violation("a module really sleeps")))
            for module in [each for name, each in sys.modules.items() if name.startswith(PATCHED_MODULE_PREFIXES)]:
                names = vars(module)
                found = {name: substitutes[id(each)] for name, each in names.items() if id(each) in substitutes}
                found |= {name: log for name, each in names.items() if isinstance(each, logging.Logger)}
                stack.callback(names.update, {name: names[name] for name in found})
                names.update(found)
            stack.callback(self._abandon)
            yield

    def _substitutes(self) -> Mapping[object, object]:
        world, seeds, environment = self.world, self.world.random("programs"), replicas.Environment

        shared = metrics()

        def now() -> float:
            return world.now

        def thread(target: Callable[[], object], name: str, daemon: bool) -> object:
            return SimpleNamespace(start=lambda: self.current.start_thread(target), join=lambda timeout: None)

        waits = {name: getattr(threads, name) for name in ("Condition", "Event", "Lock", "RLock")}
        return {
            time: _module_with(
                time, monotonic=now, perf_counter=now, time=lambda: EPOCH + now(), sleep=threads.sleep
            ),
            threading: _module_with(threading, Thread=thread, **waits),
            _thread: _module_with(_thread, allocate_lock=threads.Lock),
            shared_lock: threads.Lock,
            SimpleQueue: threads.SimpleQueue,
            ThreadPoolExecutor: threads.InlineExecutor,
            secrets: _module_with(secrets, token_hex=lambda size: os.urandom(size).hex()),
            random: _module_with(random, Random=lambda: random.Random(seeds.random())),
            loop.shared_loop: lambda runs_inline=False: self.current.loop,
            loop.LoopRef: lambda runs_inline=False: SimpleNamespace(release=lambda: None),
            loop.in_loop_thread: lambda runs_inline=False: not isinstance(getcurrent(), SimThread),
            environment: lambda *given: environment(*given, clock=now),  # type: ignore[misc]
            dialer.dial: lambda address, **options: self.current.dial(address),
            metrics_module.Metrics: lambda name, registry: shared,
            terminal.echo: lambda line, err=False: self.current.echo(line),
        }

    def _abandon(self) -> None:
        self.world.silence()
        for program in self._by_loop.values():
            for thread in program.threads:
                with suppress(Exception):  # errors of a dead process do not matter
                    program.loop.run(thread.abandon)


class _Log(logging.Logger):
    """The logger of all programs. A message with a traceback indicates an unexpected error, and fails the run."""

    def __init__(self, programs: Programs) -> None:
        super().__init__("programs")
        self._programs = programs

    def isEnabledFor(self, level: int) -> bool:
        return level >= logging.WARNING

    def handle(self, record: logging.LogRecord) -> None:
        name, world = self._programs.current.name, self._programs.world
        world.log(f"{name} warns: {record.getMessage()}")
        if record.exc_info:
            world.errors.append(f"{name} logs an unexpected {_describe_error(record.exc_info[1])}")


def _module_with(module: ModuleType, **others: object) -> object:
    return SimpleNamespace(**vars(module) | others)


def _describe_error(error: BaseException | None) -> str:
    assert error is not None
    return f"{error!r} in {', '.join(frame.name for frame in traceback.extract_tb(error.__traceback__)[-5:])}"
