"""A path that cannot be examined is not taken for an absent one. Older Pythons imitate the methods of 3.14."""

import hashlib
import subprocess
import sys

import pytest
import ZODB
from raftstorage.client import ClientStorage
from raftstorage.ops.local import free_ports

from tests.support.commands import UNPRIVILEGED

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs setpriv")

AS_IN_PYTHON_314 = """
import os, pathlib, runpy, sys
if sys.version_info < (3, 14):
    pathlib.Path.exists = lambda self, **_: os.path.exists(self)
    pathlib.Path.is_dir = lambda self, **_: os.path.isdir(self)
    pathlib.Path.is_file = lambda self, **_: os.path.isfile(self)
"""
RUN_MODULE = "runpy.run_module(sys.argv.pop(1), run_name='__main__')"
RELOAD_TOKENS = """
from raftstorage.node.rpc.auth import TokenFile
tokens = TokenFile(pathlib.Path("etc/tokens"))
os.chmod("etc", 0)
tokens.reload()
print(len(tokens.known))
"""


@pytest.fixture
def run(tmp_path):
    def run(program, *arguments):
        command = [*UNPRIVILEGED, sys.executable, "-c", AS_IN_PYTHON_314 + program, *arguments]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)

    yield run
    for path in [*tmp_path.glob("*"), *tmp_path.glob("data/db")]:
        path.chmod(0o700)


def test_a_node_that_cannot_enter_its_database_does_not_report_lost_data(tmp_path, run):
    db = ZODB.DB(ClientStorage(f"embedded:{tmp_path}/data"))
    with db.transaction() as connection:  # the log is compacted after this much, as on a node that has been used
        connection.root()["data"] = bytes(3_000_000)
    db.close()
    (tmp_path / "data/db").chmod(0)
    done = run(RUN_MODULE, "raftstorage.node", "--dir", "data", "--listen", f"127.0.0.1:{free_ports(1)[0]}")
    assert done.returncode == 70 and "Permission denied" in done.stderr, done.stderr


def test_tokens_stay_valid_while_their_directory_is_unreadable(tmp_path, run):
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/tokens").write_text(f"shop writer sha256:{hashlib.sha256(b'secret').hexdigest()}\n")
    assert run(RELOAD_TOKENS).stdout == "1\n"


@pytest.mark.parametrize(
    "command",
    ["import closed/Data.fs --cluster embedded:new", "log embedded:closed/data", "certs list --dir closed/certs"],
)
def test_a_command_reports_the_denied_access(tmp_path, run, command):
    (tmp_path / "closed").mkdir(mode=0)
    done = run(RUN_MODULE, "raftstorage", *command.split())
    assert done.returncode and "Permission denied" in done.stderr, done.stderr
