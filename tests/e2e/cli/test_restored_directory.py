"""What an operator can do with the directory of `restore --all --dir`, if the backup has a named database."""

import os
import re
import shlex
import shutil
import sys
from contextlib import closing

import pytest
import ZODB
from raftstorage.client import ClientStorage
from raftstorage.client.errors import EmbeddedError
from raftstorage.ops.local import LocalCluster

from tests.support.commands import run_command
from tests.support.node_process import OneNode, wait_until_leading

pytestmark = pytest.mark.integration


def succeed(*arguments):
    done = run_command(*arguments, timeout=120)
    assert done.returncode == 0, done.stderr


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    work = tmp_path_factory.mktemp("restored")
    with LocalCluster(nodes=1) as cluster:
        succeed("database", "create", "shop", "--cluster", cluster.addresses)
        with closing(ZODB.DB(ClientStorage(f"{cluster.addresses}/shop"))) as db, db.transaction() as connection:
            connection.root()["greeting"] = "hello"
        succeed("backup", str(work / "backup"), "--all", "--cluster", cluster.addresses)
    succeed("restore", str(work / "backup"), "--all", "--dir", str(work / "restored"))
    return work / "restored"


@pytest.fixture
def restored(original, tmp_path):
    return shutil.copytree(original, tmp_path / "my data")


def list_files(directory):
    return {path: (path.stat().st_mtime_ns, path.stat().st_size) for path in directory.rglob("*")}


@pytest.mark.parametrize("owner", ["this process", "a daemon"])
@pytest.mark.parametrize("read_only", [False, True])
@pytest.mark.parametrize(("name", "advice"), [("shop", "raftstorage serve --dir"), ("1", "so open embedded:")])
def test_the_name_of_a_database_is_no_new_directory(restored, monkeypatch, owner, read_only, name, advice):
    if owner == "a daemon":
        monkeypatch.setitem(sys.modules, "uwsgi", os)
    before = list_files(restored)
    with pytest.raises(EmbeddedError, match=advice):
        ClientStorage(f"embedded:{restored}/{name}", read_only=read_only)
    assert list_files(restored) == before


def test_the_name_is_refused_while_the_parent_is_open(restored):
    with closing(ZODB.DB(ClientStorage(f"embedded:{restored}"))) as db:
        with pytest.raises(EmbeddedError, match="holds a database named 'shop'"):
            ClientStorage(f"embedded:{restored}/shop")
        with db.transaction() as connection:
            connection.root()["still"] = "writable"


@pytest.mark.parametrize("state", ["another name", "the directory exists", "the parent is unreadable"])
def test_other_nested_directories_open(restored, state):
    path = restored / ("blog" if state == "another name" else "shop")
    if state == "the directory exists":
        path.mkdir()
    elif state == "the parent is unreadable":
        (restored / "db/CURRENT").write_text("corrupt")
    ClientStorage(f"embedded:{path}").close()
    assert (path / "node.json").exists()


def test_the_printed_command_serves_the_database_and_the_directory_still_founds_a_cluster(restored, tmp_path):
    def read_greeting():
        with closing(ZODB.DB(ClientStorage(f"{node.address}/shop"))) as db, db.transaction() as connection:
            return connection.root()["greeting"]

    with pytest.raises(EmbeddedError) as refusal:
        ClientStorage(f"embedded:{restored}/shop")
    with closing(OneNode(tmp_path)) as node:
        command = re.search("`(.*)`", str(refusal.value))[1].replace("127.0.0.1:7441", node.address)
        process = node.fork(*shlex.split(command))
        wait_until_leading(node.address)
        assert read_greeting() == "hello"
        node.stop(process)

    with closing(OneNode(tmp_path)) as node:
        node.start(dir=str(restored))
        assert read_greeting() == "hello"
