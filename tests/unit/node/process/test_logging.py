"""A node's log never blocks the node, and everything on standard error is a record of the log."""

from __future__ import annotations

import json
import logging
import subprocess
import sys

import pytest
from raftstorage.node.process.logging import _BackgroundHandler
from raftstorage.node.process.output import MAX_QUEUED_LINES, STDERR_DESCRIPTOR, BackgroundWriter

pytestmark = pytest.mark.integration

LINES = 3 * MAX_QUEUED_LINES
PROGRAM = """
import logging, sys, threading, warnings
from raftstorage.node.process.logging import flush_log, log_to_stderr
with log_to_stderr(1, "json", "info"):
"""
FLOOD = f"""
    for number in range({LINES}):
        logging.info("line %d", number)
    print("logged", flush=True)
"""
#: A process that exits waits only briefly for its log, so the program runs until the test has read its last line.
LAST_LINE = """
    logging.info("last")
    sys.stdin.read()
"""


def start(body: str) -> subprocess.Popen:
    pipe = subprocess.PIPE
    return subprocess.Popen([sys.executable, "-c", PROGRAM + body], stdin=pipe, stdout=pipe, stderr=pipe)


def read_message(process: subprocess.Popen) -> str:
    return json.loads(process.stderr.readline())["message"]


def read_until_last_line(process: subprocess.Popen) -> list[str]:
    return list(iter(lambda: read_message(process), "last"))


@pytest.mark.parametrize("reader", ["stalled", "gone"])
def test_a_process_logs_and_exits_without_a_reader(reader):
    with start(FLOOD) as process:
        if reader == "gone":
            process.stderr.close()
        assert process.stdout.readline() == b"logged\n"
        assert process.wait(60) == 0


def count_lines(messages: list[str]) -> tuple[int, int]:
    """Return how many numbered lines were written, and how many were reported as dropped."""
    written = sum(each.startswith("line ") for each in messages)
    return written, sum(int(each.split()[1]) for each in messages if each.startswith("dropped "))


def test_dropped_lines_are_counted_when_the_reader_returns():
    with start(FLOOD + "    input()" + LAST_LINE) as process:
        assert process.stdout.readline() == b"logged\n"
        first = [read_message(process) for _ in range(MAX_QUEUED_LINES)]
        process.stdin.write(b"\n")
        process.stdin.flush()
        written, dropped = count_lines(first + read_until_last_line(process))
    assert dropped
    assert written + dropped == LINES


@pytest.mark.parametrize("free_slots", [1, 2, 3])
def test_every_line_is_written_or_counted_if_the_reader_barely_catches_up(monkeypatch, free_slots):
    monkeypatch.setattr(BackgroundWriter, "_run", lambda self: None)  # the test reads the queue itself
    writer = BackgroundWriter(STDERR_DESCRIPTOR)
    handler = _BackgroundHandler(writer)
    messages = []

    def log(lines):
        for _ in range(lines):
            handler.handle(logging.makeLogRecord({"msg": "line 0"}))

    def read(lines):
        messages.extend(writer._queue.get_nowait().decode() for _ in range(lines))

    log(MAX_QUEUED_LINES + 10)
    read(free_slots)
    log(10)
    assert writer._queue.qsize() <= MAX_QUEUED_LINES + 1
    read(writer._queue.qsize())
    log(1)
    read(writer._queue.qsize())
    assert sum(count_lines(messages)) == MAX_QUEUED_LINES + 21


@pytest.mark.parametrize(
    "statement",
    [
        "warnings.warn('the cause')",
        "print('the', 'cause', file=sys.stderr)",
        "thread = threading.Thread(target=lambda: int('the cause')); thread.start(); thread.join()",
        "type('Leak', (), {'__del__': lambda self: int('the cause')})()",
    ],
)
def test_output_that_bypasses_the_logger_is_logged_as_json(statement):
    with start(f"    {statement}{LAST_LINE}") as process:
        assert any("the cause" in each for each in read_until_last_line(process))
