"""The child process of one upkeep job: its output, its reports, and its limits."""

from __future__ import annotations

import asyncio
import logging
import os
import resource
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from raftstorage.proto.settings.upkeep import MAX_REPORT_CHARS, NOTICE_REPORT, PARENT_VARIABLE, REPORT_VARIABLE
from raftstorage.proto.util.text import format_duration, format_size, sanitize_text, shorten_text

log = logging.getLogger(__name__)

#: A pipe is read in pieces of this size, so that a flood of output cannot stall the node. Longer lines are cut.
READ_BYTES = 4096
#: The capacity of a pipe on Linux.
PIPE_BYTES = 64 << 10


class _LinePipe:
    """A pipe whose lines are passed to `on_line` on the event loop. The caller closes `write_end`."""

    def __init__(self, on_line: Callable[[str], None]) -> None:
        self._on_line = on_line
        self._partial = b""
        self._loop = asyncio.get_running_loop()
        self._read_end, self.write_end = os.pipe()
        os.set_blocking(self._read_end, False)
        self._loop.add_reader(self._read_end, self._read, READ_BYTES)

    def _read(self, max_bytes: int) -> None:
        try:
            data = os.read(self._read_end, max_bytes)
        except BlockingIOError:
            return
        if not data:
            self._loop.remove_reader(self._read_end)
        *lines, partial = (self._partial + data).split(b"\n")
        self._partial = partial[:READ_BYTES]
        for line in filter(None, lines):
            self._on_line(sanitize_text(line.decode(errors="replace"), READ_BYTES))

    def close(self) -> None:
        try:
            self._read(PIPE_BYTES)
        finally:
            self._loop.remove_reader(self._read_end)
            os.close(self._read_end)


class JobProcess:
    """Runs `command`, and copies its output to the node's log. Use it from the event loop.

    Args:
        name: The name of the job.
        command: The program and its arguments.
        environment: All environment variables of the process.
        on_report: Called with the kind and the text of each report. See `proto.settings.upkeep`.
        output_level: The log level of standard output. Standard error is logged as warnings.

    Attributes:
        is_hung: The process was killed because it had stopped reporting.
        is_cancelled: The process was killed because it is no longer wanted.

    Raises:
        OSError: The process could not be started.
    """

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        environment: Mapping[str, str],
        on_report: Callable[[str, str], None],
        output_level: int = logging.INFO,
    ) -> None:
        self.is_hung = self.is_cancelled = False
        self._name = name
        self._on_report = on_report
        self._output_level = output_level
        self._kill_reason = self._last_warning = self._reported_error = ""
        self._reported_at = time.monotonic()
        with ExitStack() as pipes, ExitStack() as write_ends:

            def open_pipe(on_line: Callable[[str], None]) -> int:
                pipe = _LinePipe(on_line)
                pipes.callback(pipe.close)
                write_ends.callback(os.close, pipe.write_end)
                return pipe.write_end

            reports = open_pipe(self._handle_report)
            # Unlike uvloop's subprocesses, Popen uses vfork, which does not copy the node's page tables.
            self._process = subprocess.Popen(
                command,
                env={**environment, PARENT_VARIABLE: str(os.getpid()), REPORT_VARIABLE: str(reports)},
                stdin=subprocess.DEVNULL,
                stdout=open_pipe(self._log_output),
                stderr=open_pipe(self._log_warning),
                pass_fds=[reports],
                process_group=0,  # signals from the terminal are for the node
            )
            self._pipes = pipes.pop_all()
        self.pid = self._process.pid
        # When the machine's memory runs out, Linux then kills the job and not the node. Kubernetes instead kills
        # all processes of a container that reaches its limit.
        with suppress(OSError):
            Path(f"/proc/{self.pid}/oom_score_adj").write_text("1000")

    def _handle_report(self, line: str) -> None:
        kind, _, text = line.partition(" ")
        self._reported_at = time.monotonic()
        if text and kind != NOTICE_REPORT:
            self._reported_error, self._last_warning = text, ""
        if not self.is_cancelled:
            self._on_report(kind, text)

    def _log_output(self, line: str) -> None:
        log.log(self._output_level, "%s", line, extra={"job": self._name})

    def _log_warning(self, line: str) -> None:
        self._last_warning = shorten_text(line.removeprefix("raftstorage: "), MAX_REPORT_CHARS)
        log.warning("%s", line, extra={"job": self._name})

    def enforce_limits(self, memory_bytes: int, silence_seconds: float) -> None:
        """Kill the process if it uses too much memory, or has sent no report for too long."""
        if self._measure_memory() > memory_bytes:
            self.kill(f"it used more than {format_size(memory_bytes)} of memory; see --upkeep-memory-bytes")
        elif time.monotonic() - self._reported_at > silence_seconds:
            self.is_hung = True
            self.kill(f"it made no progress for {format_duration(silence_seconds)}")

    def _measure_memory(self) -> int:
        """Return the resident bytes that no file backs, or 0 on a system without /proc.

        A resource limit would count address space, of which thread stacks and allocators reserve gigabytes.
        """
        try:
            _, resident, shared, *_ = map(int, Path(f"/proc/{self.pid}/statm").read_text().split())
        except OSError:
            return 0
        return (resident - shared) * resource.getpagesize()

    def kill(self, reason: str) -> None:
        """Make the job fail. Every job is built to survive SIGKILL at any point."""
        self._kill_reason = self._kill_reason or reason
        self._process.kill()

    def cancel(self) -> None:
        self.is_cancelled = True
        self.kill("it was stopped")

    def poll(self) -> str | None:
        """Return None while the process runs. Afterwards, return why it failed, or "" if it succeeded."""
        status = self._process.poll()
        if status is None:
            return None
        self._pipes.close()
        if status < 0:
            return self._kill_reason or f"it was killed by signal {-status}"
        if status:
            return self._last_warning or self._reported_error or f"it exited with status {status}"
        return self._reported_error
