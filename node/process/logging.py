"""Structured logging in JSON or text format, with one line per record.

Both formats have the same fields: time (UTC), level, logger, message, node_id, term and role, followed by any
fields passed in `extra=`.
"""

from __future__ import annotations

import io
import json
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stderr
from datetime import UTC, datetime
from typing import Any, TextIO, cast

from raftstorage.node.process.output import STDERR_DESCRIPTOR, BackgroundWriter

log = logging.getLogger(__name__)

_RECORD_FIELDS = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "node_id", "term", "role"}


class LogContext(logging.Filter):
    """A logging filter that adds node_id, term and role to every record.

    Once the driver exists, `source` is set to a function that returns the current term and role.
    """

    def __init__(self, node_id: int) -> None:
        super().__init__()
        self.node_id = node_id
        self.source: Callable[[], tuple[int, str]] | None = None

    def filter(self, record: logging.LogRecord) -> bool:
        term, role = self.source() if self.source is not None else (0, "starting")
        record.node_id, record.term, record.role = self.node_id, term, role
        return True


def _fields(record: logging.LogRecord) -> dict[str, Any]:
    time = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    fields: dict[str, Any] = {
        "time": time,
        "level": record.levelname.lower(),
        "logger": record.name,
        "message": record.getMessage(),
    }
    for name in ("node_id", "term", "role"):
        fields[name] = getattr(record, name, None)
    return fields | {name: value for name, value in vars(record).items() if name not in _RECORD_FIELDS}


class JsonFormatter(logging.Formatter):
    """Formats a record as one line of JSON. A traceback goes in the `exception` field."""

    def format(self, record: logging.LogRecord) -> str:
        fields = _fields(record)
        if record.exc_info:
            fields["exception"] = self.formatException(record.exc_info)
        return json.dumps(fields, default=str)


class TextFormatter(logging.Formatter):
    """Formats a record as one human-readable line, followed by the traceback if there is one."""

    def format(self, record: logging.LogRecord) -> str:
        fields = _fields(record)
        head = (
            f"{fields.pop('time')} {fields.pop('level').upper():<8} node {fields.pop('node_id')} "
            f"{fields.pop('role')} term {fields.pop('term')} {fields.pop('logger')}: {fields.pop('message')}"
        )
        line = " ".join([head, *(f"{name}={value}" for name, value in fields.items())])
        if record.exc_info:
            line += "\n" + self.formatException(record.exc_info)
        return line


class _BackgroundHandler(logging.Handler):
    """Passes records to a `BackgroundWriter`, and reports how many it has dropped once there is room again."""

    def __init__(self, writer: BackgroundWriter) -> None:
        super().__init__()
        self._writer = writer
        self._dropped = 0

    def emit(self, record: logging.LogRecord) -> None:
        if self._writer.is_full:
            self._dropped += 1
            return
        if dropped := self._dropped:
            self._dropped = 0
            message = "dropped %d log lines, because the log was not being read"
            report = log.makeRecord(log.name, logging.WARNING, __file__, 0, message, (dropped,), None)
            self.filter(report)  # adds the node's id, term and role
            self._write(report)
        self._write(record)

    def _write(self, record: logging.LogRecord) -> None:
        try:
            self._writer.write_line(self.format(record))
        except Exception:
            self.handleError(record)

    def flush(self) -> None:
        self._writer.flush()


class _StderrToLog(io.TextIOBase):
    """Replaces `sys.stderr`, so that warnings and the tracebacks of libraries become records of the log."""

    def __init__(self) -> None:
        self._partial = ""

    def write(self, text: str) -> int:
        lines, _, self._partial = (self._partial + text).rpartition("\n")
        if lines.strip():
            logging.getLogger("stderr").error("%s", lines)
        return len(text)


def flush_log() -> None:
    """Wait until the root logger's handlers have written their records. A node's handler waits only briefly."""
    for handler in logging.getLogger().handlers:
        handler.flush()


@contextmanager
def log_to_stderr(node_id: int, log_format: str, level: str) -> Iterator[LogContext]:
    """Direct the root logger to standard error. Inside the block, `sys.stderr` writes to the log.

    `log_format` is "json" or "text", and `level` is a `logging` level name.
    """
    context = LogContext(node_id)
    handler = _BackgroundHandler(BackgroundWriter(STDERR_DESCRIPTOR))
    handler.setFormatter(JsonFormatter() if log_format == "json" else TextFormatter())
    handler.addFilter(context)
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
    try:
        with redirect_stderr(cast("TextIO", _StderrToLog())):
            yield context
    finally:
        handler.flush()
