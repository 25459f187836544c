"""What a command does when a node runs it as an upkeep job: it reports, and trusts the node's time."""

from __future__ import annotations

import os
import threading
import time

from raftstorage.proto.settings.upkeep import (
    ERROR_REPORT,
    MAX_REPORT_CHARS,
    MAX_TIME_RATE,
    NOTICE_REPORT,
    PASS_REPORT,
    PROGRESS_REPORT,
    REPORT_VARIABLE,
    TRUSTED_TIME_VARIABLE,
)
from raftstorage.proto.util.text import sanitize_text, shorten_text

#: Minimum time between two progress reports.
PROGRESS_INTERVAL_SECONDS = 1.0
#: The transfer of one blob counts as progress for as long as it would take at this rate.
MIN_TRANSFER_BYTES_PER_SECOND = 1 << 20


class _Reporter:
    """Writes the reports that `proto.settings.upkeep` defines. Without a node, it does nothing. Thread-safe."""

    def __init__(self) -> None:
        self._descriptor = os.environ.pop(REPORT_VARIABLE, "")  # child processes do not inherit the pipe
        self._next_progress = 0.0
        self._transfers_end = 0.0
        self._transfer_thread: threading.Thread | None = None
        self._lock = threading.Lock()

    def is_supervised(self) -> bool:
        """Return whether a node runs this command."""
        return bool(self._descriptor)

    def report_progress(self, *_: object) -> None:
        """Report that the command is not hung. Ignores its arguments, so that it fits any progress callback."""
        if self._descriptor and (now := time.monotonic()) >= self._next_progress:
            self._next_progress = now + PROGRESS_INTERVAL_SECONDS
            self._send(PROGRESS_REPORT, "")

    def report_transfer(self, size: int) -> None:
        """Report progress until a blob of `size` bytes should have been copied.

        An upload is one blocking call, which can take longer than the node waits for a report. The time is
        limited, so that a hung job is still killed.
        """
        if not self._descriptor:
            return
        self.report_progress()
        with self._lock:
            self._transfers_end = max(self._transfers_end, time.monotonic() + size / MIN_TRANSFER_BYTES_PER_SECOND)
            if self._transfer_thread is None:
                self._transfer_thread = threading.Thread(
                    target=self._report_transfers, name="raftstorage-progress", daemon=True
                )
                self._transfer_thread.start()

    def _report_transfers(self) -> None:
        while True:
            time.sleep(PROGRESS_INTERVAL_SECONDS)
            if time.monotonic() < self._transfers_end:
                self.report_progress()

    def report_pass(self, problem: str) -> None:
        """Report a pass over all databases. `problem` is empty if the pass succeeded."""
        self._send(PASS_REPORT, problem)

    def report_error(self, error: str) -> None:
        """Report a failure after which the command continues."""
        self._send(ERROR_REPORT, error)

    def report_notice(self, notice: str) -> None:
        """Report optional work that the command has left out."""
        self._send(NOTICE_REPORT, notice)

    def _send(self, kind: str, text: str) -> None:
        if self._descriptor:
            text = shorten_text(sanitize_text(text.replace("\n", "; "), 2 * MAX_REPORT_CHARS), MAX_REPORT_CHARS)
            try:
                os.write(int(self._descriptor), f"{kind} {text}\n".encode())
            except BrokenPipeError:  # the node has died, and only Linux kills its jobs automatically
                os._exit(1)


def limit_time(now: float) -> float:
    """Return the time from which a deletion may count back: `now`, unless the supervising node trusts less."""
    trusted = os.environ.get(TRUSTED_TIME_VARIABLE)
    return now if trusted is None else min(now, float(trusted) + MAX_TIME_RATE * (time.monotonic() - _started_at))


_started_at = time.monotonic()
_reporter = _Reporter()
is_supervised = _reporter.is_supervised
report_progress = _reporter.report_progress
report_transfer = _reporter.report_transfer
report_pass = _reporter.report_pass
report_error = _reporter.report_error
report_notice = _reporter.report_notice
