"""Runs the examples in docs/guide/migrations.md in order."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from tests.support.commands import run_python
from tests.support.manual import read_blocks

pytestmark = pytest.mark.integration

PAGE = "guide/migrations.md"
CAR = "from persistent import Persistent\n\nclass Car(Persistent):\n    price = 1.5\n"
FILL = """
from old import garage, parts
from raftstorage.client import open

with open("embedded:./garage") as db, db.transaction() as connection:
    connection.root["cars"] = [garage.Car(), garage.Car()]
    connection.root["wheel"] = parts.Wheel()
    for car in connection.root["cars"]:
        car.price = 2.5
"""
INSPECT = """
from raftstorage.client import open

with open("embedded:./garage") as db, db.transaction() as connection:
    root = connection.root
    cars = [(type(car).__module__, car.cents, vars(car)) for car in root["cars"]]
    print(root["total"], cars, root["wheel"].size)
"""


def test_the_examples_work(tmp_path: Path) -> None:
    def run(*arguments: str) -> str:
        done = run_python(*arguments, cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        return done.stdout

    steps, renamed, from_python = read_blocks(PAGE, language="python")
    (commands,) = read_blocks(PAGE)
    (tmp_path / "old").mkdir()
    (tmp_path / "old" / "garage.py").write_text(CAR)
    parts = "from persistent import Persistent\n\nclass Wheel(Persistent):\n    size = 14\n"
    (tmp_path / "old" / "parts.py").write_text(parts)
    run("-c", FILL)

    (tmp_path / "cars.py").write_text(CAR.replace("price = 1.5", "cents = 0"))
    (tmp_path / "old" / "garage.py").write_text("from cars import Car\n")
    (tmp_path / "migrations.py").write_text(steps)
    dry, real, status = (shlex.split(each, comments=True) for each in commands.splitlines())
    assert run("-m", *dry) == (
        "step 1, price_in_cents: would be done, 2 objects\nstep 2, add_total: would be done\nnothing was changed\n"
    )
    assert run("-m", *real) == "step 1, price_in_cents: done, 2 objects\nstep 2, add_total: done\n"
    assert re.fullmatch(r" +1  price_in_cents  done .*, 2 objects\n +2  add_total +done .*\n", run("-m", *status))

    (tmp_path / "parts.py").write_text(parts)
    (tmp_path / "migrations.py").write_text(steps + "\n" + renamed)
    assert "number=3, name='renamed', done=datetime" in run("-c", from_python)
    for each in (tmp_path / "old").glob("*.py"):
        each.unlink()
    assert run("-c", INSPECT) == "500 [('cars', 250, {'cents': 250}), ('cars', 250, {'cents': 250})] 14\n"


def test_a_class_moves_while_both_releases_run(tmp_path: Path) -> None:
    """Follow the table in the manual: each release reads and changes what the other release has stored."""
    has_class = "from persistent import Persistent\n\nclass Car(Persistent):\n    drives = 0\n"
    for release, texts in {
        "first": {"old/garage.py": has_class, "cars.py": "from old.garage import Car\n"},
        "second": {"old/garage.py": "from cars import Car\n", "cars.py": has_class},
        "third": {"cars.py": has_class},
    }.items():
        for name, text in texts.items():
            (tmp_path / release / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / release / name).write_text(text)
    steps = (
        'from raftstorage.client import Steps\nsteps = Steps()\nsteps.renamed(1, {"old.garage.Car": "cars.Car"})\n'
    )
    (tmp_path / "second" / "migrations.py").write_text(steps)
    drive = """
from cars import Car
from raftstorage.client import migrate, open

with open("embedded:../garage") as db:
    with db.transaction() as connection:
        cars = connection.root().setdefault("cars", [])
        connection.root["cars"] = [*cars, Car()]
        for car in connection.root["cars"]:
            car.drives += 1
        print([car.drives for car in connection.root["cars"]])
"""
    for release, more, drives in (
        ("first", "", [1]),
        ("second", "", [2, 1]),
        ("first", "", [3, 2, 1]),
        ("second", '    migrate(db, "migrations")\n', [4, 3, 2, 1]),
        ("first", "", [5, 4, 3, 2, 1]),
        ("third", "", None),
        ("second", "", [6, 5, 4, 3, 2, 1]),
    ):
        done = run_python("-c", drive + more, cwd=tmp_path / release)
        if drives is None:
            assert "AttributeError" in done.stderr, "the first release stored the old class name again"
        else:
            assert (done.returncode, done.stdout) == (0, f"{drives}\n"), done.stderr
