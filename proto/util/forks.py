"""Detects that this process has been forked, and resets the state that it has inherited.

`os.fork()` runs Python's fork hooks, but a program that forks in C, such as uWSGI, may not. Code therefore calls
`check_fork` before it uses, or adds to, any state that a reset covers.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from os import getpid

_pid = getpid()  # the process that the state belongs to
_pid_at_fork = 0  # the value of `_pid` when the latest `os.fork()` began
_generation = 0  # distinguishes a child from a parent that has the same pid
_resets: list[Callable[[], object]] = []
_locks: dict[int, threading.RLock] = {}  # by pid, because a thread of the parent may have held its lock


def register_fork_reset(reset: Callable[[], object]) -> None:
    """Call `reset` in every forked child. It must not block, and must be safe to call twice in a row."""
    check_fork()  # `reset` must not run for a fork that preceded the state that it resets
    _resets.append(reset)


def check_fork() -> None:
    """Run the resets if this process has been forked since they last ran. Other threads wait for them."""
    global _pid
    if _pid == (pid := getpid()):
        return
    with _locks.setdefault(pid, threading.RLock()):  # reentrant: a signal handler may close a storage
        if _pid != pid:
            for reset in _resets:
                reset()
            _pid = pid


def identify_process() -> tuple[int, int]:
    """Return a value that changes in a forked child, even if the child has its parent's pid."""
    return getpid(), _generation


def _record_owner() -> None:
    global _pid_at_fork
    _pid_at_fork = _pid


def _reset_in_child() -> None:
    """Run the resets even if the child has its parent's pid, as it can in a new PID namespace."""
    global _pid, _generation
    if _pid == _pid_at_fork:  # otherwise, an application's earlier hook has used a storage, which ran the resets
        _pid = 0
        _generation += 1
        _locks.clear()
    check_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_record_owner, after_in_child=_reset_in_child)
