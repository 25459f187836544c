"""Runs the examples of the Python API reference against a real cluster."""

import doctest

import pytest
import transaction
from raftstorage.client import open as open_database

from docs.generate import python_api
from tests.support.commands import run_command

EXAMPLES = python_api.read_examples()
LIBRARY = """
from dataclasses import dataclass
from persistent import Persistent

@dataclass(eq=False)
class Book(Persistent):
    isbn: int
    title: str
    author: str
    year: int
"""


def test_every_example_is_on_the_page():
    page = "\n".join(python_api.render())
    assert [name for name, example in EXAMPLES.items() if example not in page] == []


@pytest.mark.parametrize("name", [name for name in EXAMPLES if name != "setup"])
def test_example_prints_what_the_page_shows(name, shared_cluster, tmp_path, import_from, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "library.py").write_text(LIBRARY)
    import_from(tmp_path)
    address = shared_cluster.addresses.split(",")[0]
    if name == "BackupStorage":
        with open_database(f"raftstorage://{address}") as db:
            db.run(lambda connection: connection.root().update(greeting="hello"))
        assert run_command("backup", str(tmp_path / "backup"), "--cluster", address, timeout=120).returncode == 0
    source = f"{EXAMPLES['setup']}\n{EXAMPLES[name]}\n".replace("127.0.0.1:7441", address)
    test = doctest.DocTestParser().get_doctest(source, {}, name, None, 0)
    try:
        assert doctest.DocTestRunner().run(test, clear_globs=False).failed == 0
    finally:
        transaction.abort()
        test.globs["db"].close()
