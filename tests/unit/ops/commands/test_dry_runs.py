"""No dry run creates a directory or a root object."""

from contextlib import closing

import pytest
from raftstorage.client import ClientStorage
from raftstorage.proto.tids import Z64

from tests.support.commands import run_command

pytestmark = pytest.mark.integration

STEPS = """
from raftstorage.client import Steps

steps = Steps()


@steps.once(1)
def first(connection):
    connection.root["count"] = 1
"""
DATABASE_COMMANDS = [
    "migrate embedded:data",
    "migrate raftstorage+embedded://data",
    "undo --cluster embedded:data 0400000000000000",
    "pack embedded:data --days 0",
    "revert --cluster embedded:data folder --at 2026-01-01T00:00Z",
    "blobs offload ./store --cluster embedded:data",
    "blobs adopt ./store --cluster embedded:data",
    "blobs repair ./store --cluster embedded:data --backup ./backup",
]


@pytest.fixture
def dry_run(tmp_path):
    (tmp_path / "migrations.py").write_text(STEPS)
    return lambda command: run_command(*command.split(), "--dry-run", cwd=tmp_path, timeout=120)


def created(directory):
    return {path.name for path in directory.iterdir()} - {"migrations.py", "__pycache__"}


@pytest.mark.parametrize("command", DATABASE_COMMANDS)
def test_missing_database_is_not_created(tmp_path, dry_run, command):
    result = dry_run(command)
    assert result.returncode and "there is no database in" in result.stderr, result.stderr
    assert "Traceback" not in result.stderr
    assert not created(tmp_path)


@pytest.mark.parametrize("command", DATABASE_COMMANDS)
def test_empty_database_stays_empty(tmp_path, dry_run, command):
    ClientStorage(f"embedded:{tmp_path}/data").close()
    result = dry_run(command)
    assert "nothing was changed" in result.stdout or not command.startswith("migrate"), result.stderr
    assert created(tmp_path) == {"data"}
    with closing(ClientStorage(f"embedded:{tmp_path}/data")) as storage:
        assert storage.lastTransaction() == Z64
