"""A node's log never blocks the node, and everything on standard error is a record of the log."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest
from raftstorage.node.process.output import MAX_QUEUED_LINES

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


def start(body: str) -> subprocess.Popen:
    pipe = subprocess.PIPE
    return subprocess.Popen([sys.executable, "-c", PROGRAM + body], stdin=pipe, stdout=pipe, stderr=pipe)


@pytest.mark.parametrize("reader", ["stalled", "gone"])
def test_a_process_logs_and_exits_without_a_reader(reader):
    with start(FLOOD) as process:
        if reader == "gone":
            process.stderr.close()
        assert process.stdout.readline() == b"logged\n"
        assert process.wait(60) == 0


def test_dropped_lines_are_counted_when_the_reader_returns():
    with start(FLOOD + "    input(); logging.info('last')") as process:
        assert process.stdout.readline() == b"logged\n"
        lines = [process.stderr.readline() for _ in range(MAX_QUEUED_LINES)]
        process.stdin.write(b"\n")
        process.stdin.close()
        messages = [json.loads(line)["message"] for line in [*lines, *process.stderr]]
    assert messages.pop() == "last"
    written = sum(each.startswith("line ") for each in messages)
    dropped = sum(int(each.split()[1]) for each in messages if each.startswith("dropped "))
    assert dropped
    assert written + dropped == LINES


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
    with start(f"    {statement}") as process:
        assert any(["the cause" in json.loads(line)["message"] for line in process.stderr])  # noqa: C419
