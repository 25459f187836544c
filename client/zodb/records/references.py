"""Finds the databases that a record's references name."""

from __future__ import annotations

from io import BytesIO

from raftstorage.proto.records import PICKLES_PER_RECORD
from zodbpickle.pickle import Unpickler


def find_referenced_databases(data: bytes) -> set[str] | None:
    """Return the databases that the strong and weak references of a record name. No class is imported.

    Returns None if they are unknown: the record does not parse completely, or a reference has a form that ZODB
    does not write. Pass only records that this process has pickled, because a crafted pickle can crash it.
    """
    file = BytesIO(data)
    references: list[object] = []
    unpickler = Unpickler(file, errors="bytes")  # as in ZODB, for the strings of Python 2
    unpickler.persistent_load = references.append
    try:
        for _ in range(PICKLES_PER_RECORD):
            unpickler.noload()
    except Exception:  # a malformed pickle can raise any exception
        return None
    if file.tell() != len(data):
        return None
    names = set()
    for reference in references:
        # `noload` gives None for each instance, so a value of an unexpected type may hide a name.
        match reference:
            case bytes() | str() | tuple() | [bytes() | str()] | ["w", (_,)]:  # in the record's own database
                pass
            case ["m", (str(name), _, _)] | ["n", (str(name), _)] | ["w", (_, str(name))]:
                names.add(name)
            case _:
                return None
    return names
