"""The command line of every Python process that RaftStorage starts."""

from __future__ import annotations

import sys


def build_python_command(*arguments: str, python: str = "") -> list[str]:
    """Return the command that runs `python`, or this interpreter, with `arguments` such as `-m MODULE`.

    Without `-P`, a file such as `secrets.py` in the working directory would replace the module of that name.
    """
    return [python or sys.executable, "-P", *arguments]
