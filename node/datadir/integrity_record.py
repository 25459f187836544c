"""The file in which a node records that its data is corrupt, and when it has repaired itself."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import NamedTuple

from raftstorage.node.engine.types import is_inaccessible
from raftstorage.node.snapshots.files import SYSTEM_FILES, SnapshotFiles, write_durably
from raftstorage.node.snapshots.install import REMOVED_PREFIX

RECORD_FILE = "integrity.json"
#: The directory that keeps the database which a corrupt snapshot has replaced. Older releases ignore this name.
PREVIOUS_DATABASE = "before-corrupt-snapshot"
INTEGRITY_NAME = re.compile(rf"{re.escape(RECORD_FILE)}(\.tmp)?|({REMOVED_PREFIX})?{PREVIOUS_DATABASE}")


class IntegrityRecord(NamedTuple):
    """`finding` describes the corrupt data, or is empty. `repairs` has Unix times, oldest first."""

    finding: str = ""
    repairs: tuple[float, ...] = ()


def read_record(directory: Path, files: SnapshotFiles = SYSTEM_FILES) -> IntegrityRecord:
    """Return the record of a data directory. A corrupt record is a finding, because it may have held one.

    Raises OSError if the file is inaccessible.
    """
    try:
        content = json.loads(files.read_all(directory / RECORD_FILE))
        if not (finding := str(content["finding"])).isprintable():  # a status reply cannot hold a lone surrogate
            raise ValueError("the finding has unprintable characters")
        return IntegrityRecord(finding, tuple(map(float, content["repairs"])))
    except FileNotFoundError:
        return IntegrityRecord()
    except (OSError, ValueError, KeyError, TypeError, OverflowError, RecursionError) as error:
        if is_inaccessible(error):
            raise
        return IntegrityRecord(f"cannot read {RECORD_FILE}: {error}")


def write_record(directory: Path, record: IntegrityRecord, files: SnapshotFiles = SYSTEM_FILES) -> None:
    """Replace the record atomically and durably. Raises OSError on failure."""
    write_durably(files, directory / RECORD_FILE, json.dumps(record._asdict()).encode() + b"\n")
