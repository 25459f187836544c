"""Imports the node of `private.py`, and then waits for its arguments: one line of JSON on standard input.

A command can so start this process before its own imports, which take as long.
"""

import json
import os

from raftstorage.proto.util.import_pause import pause_collections


def _read_line() -> bytes:
    """Read standard input without a buffer, because the node reads the bytes after the line."""
    line = b""
    while not line.endswith(b"\n") and (byte := os.read(0, 1)):
        line += byte
    return line


if __name__ == "__main__":
    with pause_collections():
        from raftstorage.node.private import main
    if arguments := _read_line():
        main(*json.loads(arguments))
