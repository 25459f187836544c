"""Tags for file names, from which another process can prove that the file's creator has exited."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

#: Matches a tag: a digest of the kernel's boot id and the PID namespace, and the pid.
TAG_PATTERN = r"[0-9a-f]{16}-\d{1,7}"


def make_process_tag() -> str:
    """Return the tag of this process, or "" on a system without Linux's /proc."""
    try:
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_text()
        namespace = Path("/proc/self/ns/pid").readlink()
    except OSError:
        return ""
    scope = hashlib.sha256(f"{boot_id}{namespace}".encode()).hexdigest()[:16]
    return f"{scope}-{os.getpid()}"


def has_exited(tag: str) -> bool:
    """Return whether the process with this tag has exited. False if that is unknown, as for another machine."""
    return _is_visible(tag) and not _has_process(tag)


def _is_visible(tag: str) -> bool:
    scope = tag.partition("-")[0]
    return make_process_tag().startswith(f"{scope}-")


def _has_process(tag: str) -> bool:
    try:
        os.kill(int(tag.partition("-")[2]), 0)
    except ProcessLookupError:
        return False
    except PermissionError:  # the process belongs to another account
        pass
    return True
