"""Looking at a database never changes it. An empty database shows that best, because opening it can add a root."""

import pytest
from raftstorage.client.cluster.calls.filling import begin_filling, read_fill_state
from raftstorage.ops.cli import app
from raftstorage.ops.connect.clusters import open_cluster
from typer.testing import CliRunner

from tests.support.in_process import SECONDS
from tests.unit.node.databases import Hosting

pytestmark = pytest.mark.integration

#: Each command, and its exit status. Those that would change a database have nothing to change here.
COMMANDS = {
    "shell {db} -c print(root)": 0,
    "shell {db} -c transaction.commit()": 0,
    "revert folder --cluster {db} --at 2026-01-01T00:00Z": 1,
    "revert folder --cluster {db} --at 2026-01-01T00:00Z --dry-run": 1,
    "undo --cluster {db} 0400000000000000": 1,
    "log --cluster {db}": 0,
    "show 0x0 --cluster {db}": 1,
    "verify {db} --references": 0,
    "pack {db} --days 0 --dry-run": None,
    "export {directory}/Data.fs --cluster {db}": 1,
    "backup {directory}/backup --cluster {db}": 0,
}


@pytest.fixture(scope="module")
def hosting(shared_nodes):
    with Hosting(shared_nodes) as hosting:
        yield hosting


@pytest.mark.parametrize("is_filling", [False, True])
def test_no_command_writes_to_an_empty_database(hosting, tmp_path, is_filling):
    hosting.catalog.create([name := f"filling-{is_filling}".lower()])
    with open_cluster(f"{hosting.addresses}/{name}", "test", SECONDS, read_only=False) as cluster:
        if is_filling:
            begin_filling(cluster)
        for command, status in COMMANDS.items():
            words = command.format(db=cluster.location, directory=tmp_path).split()
            result = CliRunner().invoke(app, words, catch_exceptions=False)
            assert result.exit_code in ((0, 1) if is_filling or status is None else (status,)), (
                command,
                result.output,
            )
            state = read_fill_state(cluster)
            assert (any(state.position.last_tid), state.is_filling) == (False, is_filling), command
