"""Random histories of commits, packs, prunes, dropped databases, images, damage and killed uploads."""

import time
from unittest.mock import patch

import pytest
from raftstorage.ops.backups import image_build, restore_targets

from tests.support.ledger import run
from tests.unit.ops.backups.image_model import damage_image
from tests.unit.ops.backups.simulated_time import DAY

KEEP_DAYS = 3


class Killed(BaseException):
    """Mocks the end of a job's process."""


class History:
    """Random steps, and what the oracle knows about the image: when it was made, and which databases it has."""

    def __init__(self, site, clock, rng):
        self.site, self.clock, self.rng = site, clock, rng
        self.imaged_at, self.imaged, self.is_intact = 0.0, set(), False
        self.identities, self.uses = set(), 0

    def work(self):
        site, rng = self.site, self.rng
        for _ in range(rng.randint(1, 3)):
            self.clock.set(time.time() + rng.uniform(0.05, 0.6) * DAY)
            content = rng.choice([None, b"", rng.randbytes(50), rng.randbytes(50), rng.randbytes(300_000)])
            site.commit(rng.choice(sorted(site.names)), rng.choice("abc"), content)
        site.back_up()

    def change_catalog(self):
        site, rng = self.site, self.rng
        unused = [name for name in "abcd" if name not in site.names.values()]
        action = rng.choice(["create", "rename", "drop"]) if len(site.names) > 1 else "create"
        if action == "drop" or not unused:
            site.drop(rng.choice(sorted(site.names)[1:]))
        elif action == "rename":
            site.rename(rng.choice(sorted(site.names)), rng.choice(unused))
        else:
            site.create(rng.choice(unused))
        site.back_up()

    def pack(self):
        self.site.open(label := self.rng.choice(sorted(self.site.names))).pack()
        self.site.commit(label)
        self.site.back_up()

    def save_image(self):
        self.site.save_image()
        self.imaged_at, self.is_intact = time.time(), True
        self.imaged = {label for label in self.site.names if self.site.states[label] or not label}
        assert len({name[:23] for name in self.site.list_image_files()}) == 2  # one upload, and its description

    def kill_upload(self):
        step = self.rng.choice(["open_image", "publish_image"])
        with patch.object(image_build, step, side_effect=Killed), pytest.raises(Killed):
            self.site.save_image()
        assert len({name[:23] for name in self.site.list_image_files()}) <= 3

    def damage(self):
        if self.is_intact and len({name[:23] for name in self.site.list_image_files()}) == 2:
            damage_image(self.site.location, self.rng.choice(["missing", "short", "flipped"]), self.rng)
            self.is_intact = False

    def prune(self):
        if "://" not in self.site.location:
            self.clock.date_files(self.site.directory / "backup", time.time())
        run("backup", "prune", self.site.location, "--keep", f"{KEEP_DAYS}d")
        if time.time() - self.imaged_at > KEEP_DAYS * DAY or self.imaged - self.site.names.keys():
            assert not self.site.has_image
            self.is_intact = False

    def compare(self):
        site = self.site
        image, restored = site.restore("--all")
        with patch.object(restore_targets, "plan_restore", return_value=None):
            _, from_segments = site.restore("--all")
        assert image["used"] == (self.is_intact and self.imaged <= site.names.keys()), image
        self.uses += image["used"]
        assert restored.keys() == from_segments.keys() == set(site.names.values())
        for label, name in site.names.items():
            site.check(label, restored[name])
            site.check(label, from_segments[name])
            promised = [each for each in from_segments[name].transactions if each[1] != "p"]
            assert restored[name].transactions[len(restored[name].transactions) - len(promised) :] == promised
            assert not self.identities & restored[name].identities
            self.identities |= restored[name].identities


def run_history(site, clock, rng, rounds):
    history = History(site, clock, rng)
    steps = [history.change_catalog, history.pack, history.prune] * 2 + [history.kill_upload, history.damage]
    site.commit()
    site.commit(site.create("a"))
    history.work()
    history.save_image()
    history.work()
    history.compare()
    for _ in range(rounds):
        for step in rng.choices(steps, k=3):
            step()
            history.work()
        history.compare()
        if rng.random() < 0.6:
            history.save_image()
    return history.uses
