"""Command line of a node process: startup, signal handling and exit codes."""

from __future__ import annotations

import asyncio
import gc
import json
import logging
import os
import signal
import sys
from collections.abc import Sequence
from dataclasses import fields
from pathlib import Path
from typing import Any

import typer
import typer.main
from raftstorage.node.datadir.identity import DirectoryError
from raftstorage.node.diagnostics.problems import format_problem
from raftstorage.node.engine.types import EngineError
from raftstorage.node.membership.join import JoinError
from raftstorage.node.monitoring.tracing import start_tracing
from raftstorage.node.node import Node
from raftstorage.node.options import NodeOptions, OptionError, check_option, parse_versions
from raftstorage.node.process.logging import LogContext, flush_log, log_to_stderr
from raftstorage.node.process.output import STDOUT_DESCRIPTOR, BackgroundWriter
from raftstorage.node.process.runtime import (
    EXIT_CORRUPT,
    EXIT_DIRECTORY,
    EXIT_FATAL,
    SWITCH_INTERVAL_SECONDS,
    advise_on_exit,
    choose_exit_status,
    run_in_thread,
    trim_memory_until,
)
from raftstorage.node.recover import recover
from raftstorage.node.rpc.server import PortInUse
from raftstorage.node.rpc.tls import Security
from raftstorage.node.snapshots.install import InstallError
from raftstorage.node.upkeep.options import UpkeepOptions
from raftstorage.node.versions import Versions
from raftstorage.node.wal import WalError
from raftstorage.proto.auth import TokenError
from raftstorage.proto.settings.node_command import node_command
from raftstorage.proto.settings.node_flags import NodeFlags
from raftstorage.proto.settings.node_settings import SettingsError, apply_settings
from raftstorage.proto.transport.tls import TlsError
from raftstorage.proto.util.event_loop import new_event_loop
from raftstorage.proto.util.malloc import keep_freed_memory
from raftstorage.proto.util.open_files import raise_open_files_limit

log = logging.getLogger(__name__)

EXIT_OPTIONS = 2
EXIT_PORT = 4
EXIT_NOT_JOINED = 6

#: Base class of command-line usage errors. It is looked up through `BadParameter` because its import path differs
#: between typer releases.
_UsageError: type[Exception] = typer.BadParameter.__bases__[0]


async def _serve(
    options: NodeOptions, upkeep: UpkeepOptions, versions: Versions, ready: str, context: LogContext
) -> None:
    finish_tracing = start_tracing(os.environ)
    node = Node(options, upkeep=upkeep, versions=versions)
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    # The default action would end the node, and systemd does not restart a service that SIGHUP has ended.
    loop.add_signal_handler(signal.SIGHUP, log.warning, "ignoring SIGHUP: restart the node to change its options")
    log.info("%s", _describe_directory(options.directory))
    stopping: asyncio.Task[object] = loop.create_task(stop.wait())
    if not await _start_unless_stopped(node, stopping):
        log.info("stopped during startup")
        return
    # Objects created during startup are long-lived. Freeze them, or every full garbage collection would block the
    # event loop for 30 ms to scan them.
    gc.collect()
    gc.freeze()
    context.node_id = node.identity.node_id
    context.source = lambda: (node.driver.term, node.driver.role.value)
    log.info("serving", extra={"address": node.address, "cluster_id": node.identity.cluster_id})
    ready_event = {
        "event": "ready",
        "node_id": node.identity.node_id,
        "address": node.address,
        "metrics": node.metrics_address,
    }
    tls_argument = "" if options.tls is None else ', tls="TLS_DIRECTORY"'
    line = f'\n  ClientStorage("{options.advertised}"{tls_argument})\n'
    await run_in_thread(flush_log)  # on a terminal, the ready message comes after the startup log
    BackgroundWriter(STDOUT_DESCRIPTOR).write_line(json.dumps(ready_event) if ready == "json" else line)
    await trim_memory_until(stopping)
    log.info("stopping")
    await node.stop()
    finish_tracing()
    log.info("stopped")


def _describe_directory(directory: Path) -> str:
    """Say whether the data directory is new. Raises DirectoryError if it cannot be examined."""
    try:
        (directory / "node.json").stat()
        state = "belongs to an existing node"
    except FileNotFoundError:
        state = "is new, and has no data"
    except OSError as error:
        raise DirectoryError(f"{directory} cannot be used: {error.strerror}") from error
    return f"the data directory {directory.absolute()} {state}"


async def _start_unless_stopped(node: Node, stopping: asyncio.Task[Any]) -> bool:
    """Start the node, unless a stop signal arrives first. Joining a cluster can take indefinitely long.

    Returns False if startup was cancelled, in which case the node is already closed.
    """
    starting = asyncio.create_task(node.start())
    await asyncio.wait((starting, stopping), return_when=asyncio.FIRST_COMPLETED)
    if not starting.done():
        starting.cancel()
    try:
        await starting
    except asyncio.CancelledError:
        return False
    return True


def build_options(flags: NodeFlags) -> NodeOptions:
    """Convert parsed flags to a node's configuration. Raises OptionError if they are invalid."""
    return NodeOptions(**{each.name: getattr(flags, each.name) for each in fields(NodeOptions)})


def _run(flags: NodeFlags) -> None:
    options, upkeep = build_options(flags), UpkeepOptions.from_flags(flags)
    check_option("ready", flags.ready)
    versions = parse_versions(flags.pretend_versions)
    if flags.check:
        Security.from_options(options)
        sys.stdout.write(f"the options are valid; {_describe_directory(options.directory)}\n")
        if options.tls is None and not options.insecure:
            sys.stdout.write(
                "on Linux, the node will serve only its own account and root. "
                "If an application or a backup runs under another account, add --tls or --insecure\n"
            )
        return
    sys.setswitchinterval(SWITCH_INTERVAL_SECONDS)
    raise_open_files_limit()
    keep_freed_memory()
    with (
        log_to_stderr(options.node_id, options.log_format, options.log_level) as context,
        asyncio.Runner(loop_factory=new_event_loop) as runner,
    ):
        runner.run(_serve(options, upkeep, versions, flags.ready, context))


def main(arguments: Sequence[str]) -> int:
    """Run a node or the `recover` command, and return the exit status. An error is one line on stderr."""
    try:
        if list(arguments[:1]) == ["recover"]:
            application = typer.Typer(add_completion=False)
            application.command()(recover)
            command, name, words = typer.main.get_command(application), "raftstorage recover", list(arguments[1:])
        else:
            command, name, words = node_command(), "python -m raftstorage.node", list(arguments)
            if not {"--help", "-h"} & set(words):
                words = apply_settings(words, os.environ)
        status = command.main(words, prog_name=name, standalone_mode=False)
        if isinstance(status, NodeFlags):
            _run(status)
    except (_UsageError, OptionError, SettingsError, TlsError, TokenError) as error:
        return report_failure(EXIT_OPTIONS, getattr(error, "format_message", error.__str__)())
    except EngineError as error:
        return report_failure(choose_exit_status(error), error)
    except WalError as error:
        return report_failure(EXIT_CORRUPT, error)
    except PortInUse as error:
        return report_failure(EXIT_PORT, error)
    except (DirectoryError, InstallError) as error:
        return report_failure(EXIT_DIRECTORY, error)
    except JoinError as error:
        return report_failure(EXIT_NOT_JOINED, error)
    except OSError as error:
        return report_failure(EXIT_FATAL, error)
    return status if isinstance(status, int) else 0


def report_failure(status: int, problem: object) -> int:
    """Print `problem` as one line on stderr, and return `status`."""
    if isinstance(problem, Exception) and (advice := advise_on_exit(problem, status)):
        problem = format_problem(str(problem).rstrip("."), advice)
    sys.stderr.write(f"raftstorage node: {' '.join(str(problem).split())}\n")
    sys.stderr.flush()
    return status
