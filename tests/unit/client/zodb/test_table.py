"""The table lists all that the client replaces in ZODB, and the wrappers change nothing for another storage."""

from __future__ import annotations

import subprocess
import sys

import pytest
from raftstorage.client.zodb.wrappers import table

pytestmark = pytest.mark.integration

LIST_REPLACED = """
import inspect, sys, tempfile
import BTrees.OOBTree, persistent.list, persistent.mapping, transaction, ZODB.config, ZODB.mvccadapter

def list_functions():
    found = {}
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] in ("BTrees", "persistent", "transaction", "ZODB"):
            owners = [each for each in vars(module).values() if inspect.isclass(each) and each.__module__ == name]
            for owner in (module, *owners):
                found |= {f"{owner.__name__}.{key}": each for key, each in vars(owner).items() if callable(each)}
    return found

before = list_functions()
from raftstorage import client
with tempfile.TemporaryDirectory() as directory:
    for api in (ZODB.DB, client.open):
        db = api(client.ClientStorage(f"embedded:{directory}"))
        with db.transaction() as connection:
            connection.root()["n"] = 1
        db.close()
after = list_functions()
print(*(name for name, value in before.items() if after[name] is not value))
"""
RUN_UPSTREAM_TESTS = """
import importlib, sys, unittest
from raftstorage.client import MemoryStorage

MemoryStorage().close()
suite = unittest.TestSuite()
for name in sys.argv[1:]:
    module = importlib.import_module(name)
    make = getattr(module, "test_suite", None)
    suite.addTest(make() if make else unittest.defaultTestLoader.loadTestsFromModule(module))
result = unittest.TextTestRunner().run(suite)
print(result.testsRun if result.wasSuccessful() else 0)
"""


def run(program, *arguments, cwd):
    done = subprocess.run([sys.executable, "-c", program, *arguments], capture_output=True, text=True, cwd=cwd)
    assert done.returncode == 0, done.stderr
    return done


def test_a_storage_replaces_only_the_methods_in_the_table(tmp_path):
    listed = table.REPLACEMENTS + (table.INLINE_VALUE_REPLACEMENTS if sys.version_info >= (3, 14) else ())
    assert sorted(run(LIST_REPLACED, cwd=tmp_path).stdout.split()) == sorted(each.name for each in listed)
    assert len(table.REPLACEMENTS) <= 11, "replace no further method of ZODB"


def test_the_tests_of_zodb_and_transaction_pass_on_their_own_storages(tmp_path):
    modules = [
        f"ZODB.tests.{name}" for name in ("testConnection", "testConnectionSavepoint", "testDB", "testmvcc")
    ]
    modules += [f"transaction.tests.{name}" for name in ("test__manager", "test__transaction", "test_savepoint")]
    done = run(RUN_UPSTREAM_TESTS, *modules, cwd=tmp_path)
    assert int(done.stdout.split()[-1]) > 200, done.stderr
