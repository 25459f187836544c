"""Tests that crash after every step of fetching, switching and cleaning up. No partial database may result."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest
from raftstorage.node.snapshots.install import (
    InstalledDatabase,
    InstallError,
    current_database,
    remove_stale_databases,
    switch_database,
)
from raftstorage.node.snapshots.types import SnapshotRefused

from tests.simulation.model_disk import CRASH_MODES, Crash, ModelDisk
from tests.unit.node.snapshots.sources import (
    CONTENTS,
    NODE,
    OLD,
    Source,
    breaks_at,
    check_finished,
    fetcher,
    manifest_of,
    new_disk,
    run,
)

NEW = InstalledDatabase("db-9-2", 9, 2)


def put_new(disk: ModelDisk) -> None:
    """Create the new database as a completed fetch leaves it."""
    for name, content in CONTENTS.items():
        disk.put(NODE / NEW.name / name, content)
    disk.put(NODE / f"disposable-{NEW.name}", b"")


def steps_of(work: Callable[[ModelDisk], None], prepare: Callable[[ModelDisk], None]) -> int:
    disk = new_disk(random.Random(0))
    prepare(disk)
    disk.steps.clear()
    work(disk)
    return len(disk.steps)


def crash(disk: ModelDisk, step: int, how: str, work: Callable[[ModelDisk], None]) -> bool:
    """Run `work`, and crash just before its step number `step`. Returns whether `work` finished first."""
    disk.steps.clear()
    disk.crash_at = step
    completed = False
    try:
        work(disk)
        completed = True
    except Crash:
        pass
    disk.end(how)
    return completed


def installed(disk: ModelDisk) -> InstalledDatabase:
    """Return the database that a restart finds, and assert that it is complete."""
    found = current_database(NODE, disk)
    assert found in (InstalledDatabase(), NEW)
    assert disk.directory_contents(NODE / found.name) == (OLD if found == InstalledDatabase() else CONTENTS)
    return found


def switch(disk: ModelDisk) -> None:
    switch_database(NODE, *(NEW.name, NEW.index, NEW.term), disk)


def tidy(disk: ModelDisk) -> None:
    remove_stale_databases(NODE, disk)


def fetch_and_switch(disk: ModelDisk) -> None:
    source = Source(mangles=[breaks_at(7)])
    fetched = run(fetcher(disk).fetch(source))
    switch_database(NODE, fetched.path.name, fetched.index, fetched.term, disk)
    remove_stale_databases(NODE, disk)


def crash_while_switching(lie: str = "", lie_at_start: str = "") -> set[InstalledDatabase]:
    """Crash at every step of the switch and of the following startup, and return the databases found.

    `lie` and `lie_at_start` name a sync of the switch and a sync of the startup that silently do nothing.
    """
    found = set()
    for step in range(steps_of(switch, put_new) + 1):
        for how in CRASH_MODES:
            for second in range(steps_of(tidy, lambda disk: (put_new(disk), switch(disk))[0]) + 1):
                for second_how in CRASH_MODES:
                    disk = new_disk(random.Random(f"{step} {how} {second} {second_how}"))
                    put_new(disk)
                    disk.lies = (lie,)
                    completed = crash(disk, step, how, switch)
                    before = installed(disk)
                    assert before == NEW or not completed, (
                        "the switch was lost although switch_database had returned"
                    )
                    disk.lies = (lie_at_start,)
                    completed = crash(disk, second, second_how, tidy)
                    after = installed(disk)
                    assert after == before or how == "kill", "a restart changed which database is installed"
                    remove_stale_databases(NODE, disk)
                    assert set(disk.names(NODE)) == {after.name} | ({"database"} if after == NEW else set())
                    found.add(installed(disk))
    return found


def crash_while_fetching(lie: str = "") -> None:
    for step in range(steps_of(fetch_and_switch, lambda disk: None) + 1):
        for how in CRASH_MODES:
            disk = new_disk(random.Random(f"{step} {how}"), (lie,))
            completed = crash(disk, step, how, fetch_and_switch)
            check_finished(disk, CONTENTS)
            found = installed(disk)
            assert found == NEW or not completed
            remove_stale_databases(NODE, disk)
            if found == NEW:
                with pytest.raises(SnapshotRefused, match="already"):
                    run(fetcher(disk).fetch(Source()))
            else:
                fetch_and_switch(disk)
            disk.end("nothing")
            assert installed(disk) == NEW


def test_a_crash_at_every_step_of_switching_leaves_the_old_or_the_new() -> None:
    assert crash_while_switching() == {InstalledDatabase(), NEW}


def test_a_crash_at_every_step_of_fetching_leaves_the_old_or_the_new() -> None:
    crash_while_fetching()


#: Matches the assertion messages for an incomplete database or an invalid `database` file.
Broken = (AssertionError, InstallError, FileNotFoundError)


@pytest.mark.parametrize(("lie", "lie_at_start"), [("/node", ""), ("/node/database.tmp", ""), ("", "/node")])
def test_each_sync_of_switching_is_needed(lie: str, lie_at_start: str) -> None:
    with pytest.raises(Broken):
        crash_while_switching(f"sync {lie}", f"sync {lie_at_start}")


@pytest.mark.parametrize("lie", ["files", *(f"files/{name}" for name, content in CONTENTS.items() if content)])
def test_each_sync_of_fetching_is_needed(lie: str) -> None:
    with pytest.raises(Broken):
        crash_while_fetching(f"sync /node/incoming/{lie}")


def test_two_crashes_while_fetching_lose_no_more_than_one_does() -> None:
    """Between the crashes, the source creates a new snapshot that shares most files with the first."""
    other = dict(CONTENTS) | {"MANIFEST-000005": b"other"}
    steps = steps_of(fetch_and_switch, lambda disk: None)
    rng = random.Random(2)
    for step in range(steps + 1):
        disk = new_disk(random.Random(step))
        crash(disk, step, rng.choice(CRASH_MODES), fetch_and_switch)
        if installed(disk) == NEW:
            continue
        remove_stale_databases(NODE, disk)

        def again(disk: ModelDisk) -> None:
            run(fetcher(disk).fetch(Source(other, manifest_of(other, 12, 3, "b" * 32))))

        completed = crash(disk, rng.randrange(steps), rng.choice(CRASH_MODES), again)
        check_finished(disk, CONTENTS, other)
        if not completed:
            remove_stale_databases(NODE, disk)
            again(disk)
        assert disk.directory_contents(NODE / "db-12-3") == other
        assert installed(disk) == InstalledDatabase()


def test_fetch_resumed_after_a_crash_refetches_little() -> None:
    """After a process crash without a power loss, only the data after the last resume point is fetched again."""
    disk = new_disk(random.Random(0))
    total = sum(map(len, CONTENTS.values()))
    source = Source()
    disk.crash_at = next_write(disk, 12)
    with pytest.raises(Crash):
        run(fetcher(disk).fetch(source))
    disk.end("kill")
    run(fetcher(disk).fetch(source))
    assert source.requests[1].snapshot_id == source.manifest.snapshot_id
    assert source.sent < total + 256 + 200


def next_write(disk: ModelDisk, number: int) -> int:
    """Return the step at which a fetch performs its file write number `number`."""
    probe = new_disk(random.Random(0))
    run(fetcher(probe).fetch(Source()))
    writes = [at for at, step in enumerate(probe.steps) if step.startswith("write /node/incoming/files/")]
    return writes[number]
