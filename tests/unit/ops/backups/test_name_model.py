"""Model test: over a simulated year, a restore by name and time returns what that name had then, or is refused.

The oracle is a record of the value under each name after each step. It shares no code with the backup.
`--thorough` takes more steps, and `--seed` repeats a history.
"""

import itertools
from contextlib import closing
from datetime import UTC, datetime

import pytest
import ZODB
from raftstorage.client import BackupStorage
from raftstorage.client.backup import cuts
from raftstorage.client.backup.manifest import NoSuchMoment
from raftstorage.ops.backups.restore_targets import select_all, select_one

from tests.unit.ops.backups.moving_site import MovingSite
from tests.unit.ops.backups.simulated_time import DAY, SimulatedTime

pytestmark = pytest.mark.integration

NAMES = "abc"
#: Each step ends within this many seconds of its start.
STEP_SECONDS = 600


class Model:
    """The steps of a history. `values` has the unique value of each name, and `record` its past."""

    def __init__(self, site, clock, rng):
        self.site, self.clock, self.rng = site, clock, rng
        self.values, self.record, self._numbers = {}, [], itertools.count()
        self._directories = {}

    def end_step(self):
        self.record.append((self.clock.now + STEP_SECONDS, dict(self.values)))
        self.clock.advance(self.rng.randint(1, 5) * 3600)

    def write(self, name=None):
        name = name or self.rng.choice(sorted(self.values))
        self.values[name] = next(self._numbers)
        self.site.write(name, value=self.values[name])
        self.end_step()

    def create(self, name):
        self.site.catalog.create([name])
        self.write(name)

    def rename(self, name, new_name):
        self.site.catalog.rename(name, new_name)
        self.values[new_name] = self.values.pop(name)
        self.end_step()

    def drop(self, name):
        self.site.catalog.drop(name, force=True)
        del self.values[name]
        self.end_step()

    def back_up(self):
        self.site.back_up()
        self.clock.date_files(self.site.backup)
        self.end_step()

    def rename_once(self):
        self.rename(self.rng.choice(sorted(self.values)), min({*NAMES} - self.values.keys()))

    def swap(self):
        first, second = sorted(self.values)
        for pair in (first, "spare"), (second, first), ("spare", second):
            self.rename(*pair)

    def swap_and_back(self):
        self.swap()
        self.write()
        self.swap()

    def recreate(self):
        self.drop(name := self.rng.choice(sorted(self.values)))
        self.create(name)

    def lend_name(self):
        """A database that no backup run sees has the name of another database for a while."""
        self.rename(name := self.rng.choice(sorted(self.values)), "spare")
        self.create(name)
        self.drop(name)
        self.rename("spare", name)

    def switch_over(self):
        self.site.replicate()
        self.write()
        self.site.promote()
        self.end_step()

    def fail_over(self):
        """The backup has a transaction that the new primary site lacks, so its directory is moved away."""
        self.site.replicate()
        replicated, name = dict(self.values), self.rng.choice(sorted(self.values))
        self.write(name)
        self.back_up()
        directory = select_one(str(self.site.backup), name, "").archive.store.name
        self.site.promote(force=True)
        self.values = replicated
        self.end_step()
        self.site.backup.joinpath(directory).rename(self.site.directory / f"moved-{next(self._numbers)}")
        self.write(name)


def read_value(source):
    if not any(source.archive.last_transaction(source.point)):
        return None
    with (
        closing(ZODB.DB(BackupStorage(source.archive.store.name, at=source.point))) as db,
        db.transaction() as view,
    ):
        return view.root().get("value")


@pytest.mark.parametrize("rounds", [1, pytest.param(4, marks=pytest.mark.thorough)])
def test_a_restore_by_name_and_time_matches_the_record_or_is_refused(rounds, rng, tmp_path, monkeypatch, caplog):
    # The date is in the future, because grpcio computes its deadlines from `time.time`.
    clock = SimulatedTime(monkeypatch, "2100-01-01T05:00")
    monkeypatch.setattr(cuts, "MIN_RETAINED_CUTS", 1)
    with MovingSite(tmp_path) as site:
        model, location = Model(site, clock, rng), str(site.backup)
        site.write("1", value="default")
        model.create("a")
        model.create("b")
        model.back_up()
        changes = [model.rename_once, model.swap, model.swap_and_back, model.recreate, model.lend_name]
        changes = [*changes, model.switch_over] * rounds
        rng.shuffle(changes)
        # A failover refuses all earlier times of one database, so only the first half of the year has one.
        changes.insert(rng.randrange(len(changes) // 2), model.fail_over)
        for change in changes:
            change()
            if rng.random() < 0.8:
                model.back_up()
            clock.advance(365 * DAY // len(changes))
            model.write()
            if rng.random() < 0.7:
                model.back_up()
        model.back_up()

    # Half of the times are just after a step, and the others are spread evenly over the year.
    steps, refused = model.record[:-1], []
    times = [start for start, _ in steps]
    spread = [rng.uniform(times[0], times[-1]) for _ in range(40)]
    spread = [each for each in spread if not any(0 < start - each <= STEP_SECONDS for start in times)]
    for seconds in [*times, *spread]:
        expected = next(values for start, values in reversed(steps) if start <= seconds)
        at = datetime.fromtimestamp(seconds, UTC).isoformat()
        for name in [*NAMES, "spare"]:
            try:
                found = read_value(select_one(location, name, at))
            except (NoSuchMoment, ValueError):
                found = None
            assert found in (None, expected.get(name)), (name, at)
            if name in expected and seconds in spread:
                refused.append(found is None)
        caplog.clear()
        try:
            restored = {each.name: read_value(each) for each in select_all(location, at)[1:]}
        except NoSuchMoment:
            continue
        # --all uses the names of the next backup run, and must say so if a database had another name.
        for name, value in restored.items():
            if f"the database {name} is restored under" in caplog.text:
                assert value in (None, *expected.values()), at
            else:
                assert value in (None, expected.get(name)), at
    print(f"refused {sum(refused)} of {len(refused)}")
    assert sum(refused) < len(refused) / 2
