"""A process of release 0.2.0 and the current code work on one collection at the same time."""

import io
import os
import subprocess

import pytest
from raftstorage import client
from raftstorage.client.collections import Collection, auto, load_csv, nocase

from tests.support.released import software
from tests.unit.client.collections.invoices import Thing

#: Executes each line of its input, and prints the name of its error. A transaction stays open between lines.
OLD_CLIENT = """
import sys, raftstorage.client
from transaction import abort, begin, commit
from tests.unit.client.collections.invoices import Thing
with raftstorage.client.open(sys.argv[1]) as db, db.connect() as connection:
    things = connection.root["things"]
    for line in sys.stdin:
        try:
            exec(line)
            print("ok", flush=True)
        except Exception as error:
            abort()
            print(type(error).__name__, flush=True)
"""
DECLARATION = {"unique": [nocase("name")], "text": ["name"]}


def test_both_releases_keep_the_indexes_correct(tmp_path):
    release, address = software("2beb8218"), f"embedded:{tmp_path}/db"

    def old(statement):
        print(statement, file=process.stdin, flush=True)
        return process.stdout.readline().strip()

    def new(function):
        with db.transaction() as connection:
            return function(connection.root["things"])

    def migrate(*indexes):
        new(lambda things: things.declare(key=auto("number"), indexes=indexes, **DECLARATION))
        new(Collection.rebuild)

    with client.open(address) as db:
        with db.transaction() as connection:
            connection.root["things"] = Collection(Thing, **DECLARATION)
            connection.root["things"].update([Thing(number=1, name="a", size=1, color="red"), Thing(name="b")])
        with subprocess.Popen(
            [release.python, "-c", OLD_CLIENT, address],
            env=os.environ | release.environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as process:
            # An old transaction that changes an index conflicts with a declaration.
            assert old("begin(); things.add(Thing(name='c'))") == "ok"
            migrate()
            assert old("commit()").endswith("ConflictError")

            # Overlapping changes to different members are merged, in either order.
            assert old("begin(); things.add(Thing(name='c'))") == "ok"
            new(
                lambda things: load_csv(
                    things, io.StringIO("number,name\n1,d"), types={"number": int, "name": str}, update=True
                )
            )
            assert old("commit()") == "ok"
            assert (
                new(
                    lambda things: (
                        things.add(Thing(name="e")),
                        old("begin(); things.search('b').delete(); commit()"),
                    )
                )[1]
                == "ok"
            )
            assert old("begin(); assert things.find().distinct('name') == ['c', 'd', 'e']") == "ok"

            # A new transaction conflicts with an old process's declaration.
            declare = "begin(); things.declare(key='number', indexes=['color']); commit(); things.rebuild()"
            with pytest.raises(client.ConflictError):
                new(lambda things: (setattr(things[1], "color", "blue"), old(declare)))
            assert new(Collection.check) == []

            # The documented limit: an old transaction that changes no index may commit across a declaration.
            assert old("begin(); things[1].size = 2") == "ok"
            migrate("size")
            assert old("commit()") == "ok"
            assert new(Collection.check) != []
            new(Collection.rebuild)
            assert old("begin(); assert things.find(size=2).count() == 1 and not things.check()") == "ok"
