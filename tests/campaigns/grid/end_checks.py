"""The checks with which every run ends, whatever its operation and condition."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from tests.campaigns.grid import content
from tests.campaigns.grid.cluster import NODES, CommandFailed
from tests.campaigns.grid.meter import list_family
from tests.campaigns.grid.oracle import WrongData, describe_metadata, require
from tests.campaigns.grid.stage import Stage

#: A node may finish a pack, or wait for the lease of an abandoned transaction, after the operation has ended.
SETTLE_TIMEOUT_SECONDS = 30
_ALLOWED_METADATA = (
    (content.USER.encode(), content.DESCRIPTION.encode(), content.EXTENSION),
    (b"", content.BYSTANDER_DESCRIPTION.encode(), {}),
)


class Leftovers(Exception):
    """Temporary files have outlasted the operation."""


def run_end_checks(stage: Stage) -> None:
    """Raise WrongData or Leftovers."""
    for database in content.DATABASES:
        _check_database(stage, database)
    try:
        stage.cluster.run_command("verify", "--all")
    except CommandFailed as error:
        raise WrongData(str(error)) from None
    if paths := _await_nothing(lambda: _list_temporary_files(stage)):
        raise Leftovers(f"{len(paths)} temporary files remain, such as {Path(paths[0]).name}")


def _await_nothing(find_faults: Callable[[], list[str]]) -> list[str]:
    """Return the faults that do not end in time."""
    deadline = time.monotonic() + SETTLE_TIMEOUT_SECONDS
    while (faults := find_faults()) and time.monotonic() < deadline:
        time.sleep(0.2)
    return faults


def _check_database(stage: Stage, database: str) -> None:
    """Check the metadata that the reference does not have, and each node's count of the objects."""
    oids = set()
    with stage.connect(database) as storage:
        for transaction in storage.iterator():
            oids.update(record.oid for record in transaction)
            if database == content.SITE_DATABASE and transaction.tid > stage.reference.last_tid:
                metadata = describe_metadata(transaction)
                require(metadata in _ALLOWED_METADATA, f"a transaction has the metadata {metadata}")

    def find_wrong_counts() -> list[str]:
        counts = {i: stage.cluster.read_database_status(i, database).objects for i in NODES}
        return [f"node {i + 1} counts {count}" for i, count in counts.items() if count != len(oids)]

    wrong = _await_nothing(find_wrong_counts)
    require(not wrong, f"{database} has {len(oids)} objects, but {', '.join(wrong)}")


def _list_temporary_files(stage: Stage) -> list[str]:
    """Return the files in TMPDIR, and the unnamed files that the nodes and their jobs still have open."""
    paths = [f"{parent}/{name}" for parent, _, names in os.walk(stage.temporary) for name in names]
    for pid in (member for node in stage.cluster.list_pids() for member in list_family(node)):
        with suppress(OSError):  # the process has exited
            targets = [os.path.realpath(each) for each in Path(f"/proc/{pid}/fd").iterdir()]
            paths += [each for each in targets if Path(each).name.startswith("#")]  # Linux shows their inodes
    return paths
