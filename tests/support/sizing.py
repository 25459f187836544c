"""The sizes of a machine, as the manual's sizing page gives them."""

from __future__ import annotations

import re

from tests.support.manual import read_blocks, read_page

PAGE = "operations/sizing.md"
GIB = 1 << 30
_TIMES = " \N{MULTIPLICATION SIGN} "


def compute_disk_bytes(total: int, largest: int) -> int:
    """Return the space of a voter's data directory."""
    return _evaluate(read_blocks(PAGE, "Disk", "")[0], TOTAL=total, LARGEST=largest)


def compute_temporary_bytes(largest_blob: int) -> int:
    return _evaluate(read_blocks(PAGE, "Disk", "")[1], BLOB=largest_blob)


def read_base_memory_bytes() -> int:
    """Return the memory of a voter that runs the jobs, without its caches."""
    section = " ".join(read_page(PAGE, "Memory").split())
    (node,) = re.findall(r"Give a node (\d+) GiB", section)
    (jobs,) = re.findall(r"add (\d+) GiB to each voter", section)
    return (int(node) + int(jobs)) * GIB


def _evaluate(formula: str, **sizes: int) -> int:
    """Return the value of a sum whose terms are multiples of `sizes`, or numbers of GiB."""
    units = sizes | {"GiB": GIB}
    terms = (term.replace(_TIMES, " ").split() for term in formula.split("+"))
    return sum(int(factor) * units[unit] for factor, unit in terms)
