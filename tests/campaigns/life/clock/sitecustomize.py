"""A mock clock for all processes that have this directory in PYTHONPATH.

It adds the seconds in the file LIFE_CLOCK to the time and to the uptime, so that a step looks like a machine that
has slept.
"""

import mmap
import os
import struct
import time

with open(os.environ["LIFE_CLOCK"], "r+b") as file:  # noqa: PTH123
    _shared = mmap.mmap(file.fileno(), 8)
_time, _clock_gettime = time.time, time.clock_gettime


def read_offset():
    return struct.unpack_from("d", _shared)[0]


def step(seconds):
    _shared[:] = struct.pack("d", read_offset() + seconds)


time.time = lambda: _time() + read_offset()
time.clock_gettime = lambda clock: _clock_gettime(clock) + read_offset() * (clock == time.CLOCK_BOOTTIME)
