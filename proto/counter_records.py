"""The record of a `BTrees.Length`, which a leader merges without importing or running anything."""

from __future__ import annotations

import pickle

#: The most counters that a leader merges for one commit. Each can cost it two lookups.
MAX_COUNTERS = 32
#: The longest time that a commit with counters waits for a lock, before its client votes instead.
MAX_LOCK_WAIT_SECONDS = 1.0
#: How each such record begins: the pickle of its class.
COUNTER_PREFIX = b"\x80\x03cBTrees.Length\nLength\nq\x00."

_OPCODE_OFFSET = len(COUNTER_PREFIX) + 2  # after the protocol of the second pickle
_MAX_RECORD_BYTES = _OPCODE_OFFSET + 20


def write_counter(value: int) -> bytes:
    """Return the record that ZODB writes for `Length(value)`."""
    return COUNTER_PREFIX + pickle.dumps(value, 3)


def read_counter(data: bytes) -> int | None:
    """Return the value for which `write_counter` returns exactly `data`, or None if there is no such value."""
    if len(data) > _MAX_RECORD_BYTES or not data.startswith(COUNTER_PREFIX):
        return None
    opcode = data[_OPCODE_OFFSET : _OPCODE_OFFSET + 1]
    argument = data[_OPCODE_OFFSET + 1 : -1]
    digits = argument[1:] if opcode == pickle.LONG1 else argument
    value = int.from_bytes(digits, "little", signed=opcode in (pickle.BININT, pickle.LONG1))
    return value if write_counter(value) == data else None
