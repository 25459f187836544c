"""The child process that runs zodb-json-codec, which a record can make abort, or compute for hours.

A frame is a `HEADER`, followed by a text and a problem, either of which may be empty. The child's first frame
names its release. The parent then sends a pickled list of records, and gets one frame per record: the state as
JSON, and what that lacks or why there is none.
"""

from __future__ import annotations

import pickle
import re
import signal
import sqlite3
import sys
from struct import Struct

from raftstorage.ops.inspection.memory_limit import CONTAINER_FRACTION, measure_container_room
from raftstorage.proto.records import unwrap

#: The sizes of a frame's text and problem.
HEADER = Struct(">II")
MAX_MEMORY_BYTES = 1 << 30
MAX_RECORD_SECONDS = 30
#: PostgreSQL's `jsonb` accepts every value of this size, but not an array of 2**24 items.
MAX_STATE_BYTES = 32 << 20
MAX_REASON_CHARS = 200
#: The escape of NUL in JSON, unless its backslash is escaped itself.
_NUL = re.compile(r"(?<!\\)(?:\\\\)*\\u0000")


def _limit_resources() -> None:
    import resource

    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a core file would expose the records
    soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
    if sys.platform == "linux" and soft == resource.RLIM_INFINITY:
        limit = min(MAX_MEMORY_BYTES, CONTAINER_FRACTION * measure_container_room())
        resource.setrlimit(resource.RLIMIT_DATA, (int(limit), hard))


def _check_state(state: str, database: sqlite3.Connection) -> None:
    """Raise ValueError for JSON that would fail an insert, or every query that reads its row."""
    if len(state.encode()) > MAX_STATE_BYTES:
        raise ValueError(f"its JSON has more than {MAX_STATE_BYTES >> 20} MiB")
    if "\\u0000" in state and _NUL.search(state):
        raise ValueError("a name in it has a NUL character")
    if not database.execute("SELECT json_valid(?)", (state,)).fetchone()[0]:
        raise ValueError("its JSON is nested too deeply, or is invalid")


def _send_frame(text: str, problem: str = "") -> None:
    text_bytes = text.encode(errors="replace")
    problem_bytes = problem.encode(errors="replace")
    sys.stdout.buffer.write(HEADER.pack(len(text_bytes), len(problem_bytes)) + text_bytes + problem_bytes)
    sys.stdout.buffer.flush()  # the parent must know which record has ended this process


def main() -> None:
    from raftstorage.ops.mirror.values import convert_record, describe_release  # the parent never loads the codec

    database = sqlite3.connect(":memory:")
    _limit_resources()
    signal.signal(signal.SIGALRM, signal.SIG_DFL)  # the default action also ends native code
    _send_frame(describe_release())
    while True:
        for record in pickle.load(sys.stdin.buffer):  # noqa: S301 - the parent has pickled a list of bytes
            signal.alarm(MAX_RECORD_SECONDS)
            try:
                text, problem = convert_record(unwrap(record))
                _check_state(text, database)
            except Exception as error:  # a record can raise any exception
                text = ""
                problem = (str(error) or type(error).__name__)[:MAX_REASON_CHARS]
            signal.alarm(0)
            _send_frame(text, problem)


if __name__ == "__main__":
    main()
