"""`raftstorage database`, and the other commands on named databases. All tests share one three-node cluster."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest
import ZODB
import ZODB.config
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_database
from raftstorage.ops.browser import app as browser
from raftstorage.ops.cli import app
from raftstorage.ops.local import LocalCluster
from typer.testing import CliRunner
from werkzeug.test import Client

from tests.support.commands import COMMAND, ForkedCluster, ForkedProcess
from tests.support.manual import read_page


def run(*args: str, status: int = 0, reply: str | None = None) -> str:
    """Run a command, and return its output, or its error message if `status` is not 0."""
    done = CliRunner().invoke(app, args, input=reply, catch_exceptions=False)
    assert done.exit_code == status, done.output
    return done.stderr if status else done.stdout


def run_json(*args: str) -> Any:
    return json.loads(run(*args, "--json"))


def commit(location: str, note: str) -> None:
    run(
        "shell", location, "-c", f"root['note'] = {note!r}; transaction.get().note({note!r}); transaction.commit()"
    )


def read(location: str) -> str:
    return run("shell", location, "--read-only", "-c", "print(root['note'])").strip()


def list_databases(nodes: str) -> dict[str, Any]:
    return {each["name"]: each for each in run_json("database", "list", nodes)["databases"]}


@pytest.fixture(scope="module")
def hosting(
    make_disk_directory: Callable[[], Any], end_cluster: Callable[[LocalCluster], None]
) -> Iterator[LocalCluster]:
    with make_disk_directory() as directory, ForkedCluster(3, directory) as cluster:
        nodes = cluster.addresses
        commit(nodes, "in default")
        legacy = f"raftstorage://{nodes}?storage=main"
        assert run_json("database", "create", "shop", "blog", "--cluster", nodes)["created"] == ["shop", "blog"]
        assert "main" in run("log", legacy, status=1)
        for name in ("shop", "blog"):
            commit(f"{nodes}/{name}", f"in {name}")
        yield cluster
        end_cluster(cluster)


@pytest.fixture
def addresses(hosting: LocalCluster) -> str:
    return hosting.addresses


def test_create_and_rename_change_nothing_when_refused_or_dry(addresses: str) -> None:
    where = "--cluster", addresses
    assert "shop" in run("database", "create", "new", "shop", *where, status=1)
    assert "invalid database name" in run("database", "create", "a/b", *where, status=2)
    assert run("database", "create", "new", *where, "--dry-run") == "would create new\n"
    run("database", "rename", "shop", "new", *where, "--dry-run")
    assert "new" not in list_databases(addresses)
    created = run_json("database", "create", "new", "shop", "--if-missing", *where)
    assert (created["created"], created["existing"]) == (["new"], ["shop"])
    run("database", "rename", "new", "newer", *where)
    assert {"new", "newer", "shop"} & list_databases(addresses).keys() == {"newer", "shop"}
    run("database", "drop", "newer", *where, "--yes")


def test_drop_needs_confirmation_and_force(addresses: str, tmp_path: Path) -> None:
    drop = "database", "drop", "doomed", "--cluster", addresses
    run("database", "create", *drop[2:])
    commit(f"{addresses}/doomed", "in doomed")
    run("backup", str(tmp_path / "backup"), "--cluster", f"{addresses}/doomed")
    assert list_databases(addresses)["doomed"]["backup_age"] is not None
    with closing(ClientStorage(f"{addresses}/doomed", name="tenant")):
        assert "database doomed" in run("clients", f"{addresses}/doomed")
        assert "tenant" not in run("clients", f"{addresses}/shop")
        assert re.search("connected client.* and the subscriber", run(*drop, "--yes", status=1))
    assert run(*drop, "--force", "--dry-run").startswith("would drop doomed")
    assert "--yes" in run(*drop, "--force", status=2)
    assert "nothing was dropped" in run(*drop, "--force", reply="y\n", status=1)
    assert read(f"{addresses}/doomed") == "in doomed"
    assert run(*drop, "--force", reply="doomed\n").startswith("dropped doomed")
    assert "no such database" in run(*drop, "--yes", status=1)
    assert "default database" in run("database", "drop", "1", "--cluster", addresses, "--yes", status=1)


@pytest.mark.parametrize("form", ["{}/shop", "raftstorage://{}/shop", "raftstorage://{}/?storage=shop"])
def test_each_form_selects_the_database(addresses: str, form: str) -> None:
    location = form.format(addresses)
    assert read(location) == "in shop"
    assert re.findall(r"in \w+", run("log", location))[-1] == "in shop"
    assert {each["database"] for each in run_json("status", location)["nodes"]} == {"shop"}


@pytest.mark.parametrize(
    "command", ["status", "top", "clients", "verify", "log", "pack --days=0", "shell", "browse"]
)
def test_an_unknown_name_is_refused(addresses: str, command: str) -> None:
    assert "typo" in run(*command.split(), f"{addresses}/typo", status=1)


def test_history_commands_change_only_their_database(addresses: str, tmp_path: Path) -> None:
    blog = f"{addresses}/blog"
    before = run("log", blog, "-n", "1").split()[0]
    commit(blog, "undone")
    tid = run("log", blog, "-n", "1").split()[0]
    assert "undone" in run("show", tid, "--cluster", blog)
    run("undo", tid, "--cluster", blog)
    commit(blog, "reverted")
    run("revert", "0x0", "--at", before, "--cluster", blog)
    assert [read(f"{addresses}/{name}") for name in ("1", "shop", "blog")] == ["in default", "in shop", "in blog"]
    assert run_json("export", str(tmp_path / "Data.fs"), "--cluster", blog)["last"] == run("log", blog).split()[0]
    assert len(run_json("member", "list", blog)["members"]) == 3


def test_pack_and_verify_cover_all_databases(addresses: str) -> None:
    for args in (("verify",), ("pack", "--days=0", "--dry-run"), ("pack", "--days=0")):
        results = run_json(*args, addresses, "--all")["databases"]
        assert results.keys() == list_databases(addresses).keys()
        assert len({results[name]["tid"] for name in ("1", "shop", "blog")}) == 3
    assert "database shop:\n  node 1" in run("verify", addresses, "--all")
    assert "remove one of them" in run("pack", "--days=0", f"{addresses}/shop", "--all", status=2)


def test_the_monitoring_commands_list_the_databases(addresses: str) -> None:
    for command in (("status",), ("top",), ("database", "list")):
        assert re.search(r"^1 \(default\) .*^blog .*^shop +1 ", run(*command, addresses), re.MULTILINE | re.DOTALL)


def test_browse_switches_between_databases(addresses: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def visit(pages: Any, *_: Any, **__: Any) -> None:
        get = Client(pages).get
        assert "in shop" in get("/").text
        assert 'href="/database/blog@' in get("/databases").text
        page = get("/database/blog/").text
        assert "in blog" in page and re.search(r'href="/database/blog@[^/]+/transactions"', page)
        assert get("/database/typo/").status_code == 404
        run("database", "create", "moving", "--cluster", addresses)
        with open_database(f"{addresses}/moving") as db, db.transaction() as connection:
            connection.root["name"] = "the first owner"
        link = re.search(r'href="([^"]*)">objects', get("/database/moving/").text)[1]
        assert "the first owner" in get(link).text
        run("database", "rename", "moving", "moved", "--cluster", addresses)
        run("database", "create", "moving", "--cluster", addresses)
        assert "empty" in get("/database/moving/").text
        assert "the first owner" in get("/database/moved/").text
        refusal = get(link)
        assert refusal.status_code == 409 and "the name moving now means another database" in refusal.text
        assert "the first owner" in get(re.search(r'href="([^"]*)">moved', refusal.text)[1]).text
        for name in ("moving", "moved"):
            run("database", "drop", name, "--yes", "--force", "--cluster", addresses)
        print("visited")

    monkeypatch.setattr(browser, "serve", visit)
    assert run("browse", f"{addresses}/shop") == "visited\n"


def test_the_printed_link_of_browse_leads_to_its_renamed_database(
    addresses: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def visit(pages: Any, *_: Any, **__: Any) -> None:
        get = Client(pages).get
        run("database", "rename", "before", "after", "--cluster", addresses)
        refusal = get("/")
        assert refusal.status_code == 409
        assert "the content" in get(re.search(r'href="([^"]*)">after', refusal.text)[1]).text
        run("database", "drop", "after", "--yes", "--force", "--cluster", addresses)
        print("visited")

    run("database", "create", "before", "--cluster", addresses)
    with open_database(f"{addresses}/before") as db, db.transaction() as connection:
        connection.root["name"] = "the content"
    monkeypatch.setattr(browser, "serve", visit)
    assert run("browse", f"{addresses}/before") == "visited\n"


def test_the_manual_moves_a_site_with_a_mounted_catalog_and_back(
    addresses: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    storages = {"site": {"blob_dir": "site-blobs"}, "catalog": {}}
    for name, options in storages.items():
        with closing(ZODB.DB(f"{name}.fs", **options)) as db, db.transaction() as connection:
            connection.root()["note"] = name
    recipe = read_page("guide/moving-plone.md", "Sites with mounted databases")
    text = re.sub(r"node-1:7441[\w:,-]*", addresses, recipe).replace("$INSTANCE", str(tmp_path))
    there, back = (re.findall(r"^ *raftstorage (.*)", part, re.MULTILINE) for part in text.split("## Go back"))
    for command in there:
        run(*shlex.split(command))
    for section in re.findall(r"<raftstorage>.*?</raftstorage>", text, re.DOTALL):
        storage = ZODB.config.storageFromString(f"%import raftstorage.client\n{section}")
        with closing(ZODB.DB(storage)) as db, db.transaction() as connection:
            connection.root()["note"] += ", edited"
    run("pack", f"{addresses}/site", "--days", "0")
    for command in back:
        run(*shlex.split(command))
    for name, options in storages.items():
        with closing(ZODB.DB(f"{name}.fs", **options)) as db, db.transaction() as connection:
            assert connection.root()["note"] == f"{name}, edited"


def test_a_database_moves_by_follow_and_promote(
    addresses: str, tmp_path: Path, wait_for: Callable[..., Any]
) -> None:
    old, new = f"{addresses}/old-site", f"{addresses}/new-site"
    run("database", "create", "old-site", "new-site", "--cluster", addresses)
    commit(old, "moved")
    follower = ForkedProcess(COMMAND, ["follow", f"raftstorage://{old}", "--cluster", new], tmp_path / "errors")
    try:
        wait_for(
            lambda: (list_databases(addresses)["new-site"]["followed"] or {}).get("complete"), "the initial sync"
        )
        assert run_json("promote", new)["unfenced_site"] is None
    finally:
        follower.kill()
        follower.communicate()
    assert read(new) == "moved"
    fenced = CliRunner().invoke(app, ["status", old])
    assert fenced.exit_code == 1 and re.search(r"writes go to \S+/new-site", fenced.stdout)
    assert re.search(rf"raftstorage follow \S+/new-site --cluster {old}", run("promote", old, status=1))
    assert list_databases(addresses)["1"]["followed"] is None


def test_a_change_waits_for_the_next_leader(hosting: LocalCluster, addresses: str) -> None:
    leader = hosting.leader(60)
    hosting.kill(leader)
    try:
        assert run("database", "create", "late", "--cluster", addresses) == "created late\n"
    finally:
        hosting.start(leader)


def test_a_quota_is_set_listed_changed_and_removed(hosting: LocalCluster, addresses: str) -> None:
    run("database", "create", "limited", "--quota", "10G", "--cluster", addresses)
    assert re.search(r"^limited .* 0% of 10 GiB", run("database", "list", addresses), re.MULTILINE)
    with urlopen(f"http://{hosting.metrics_address(hosting.leader(60))}/metrics", timeout=60) as page:
        assert b'raftstorage_database_quota_used_bytes{database="limited"} 0.0' in page.read()
    assert "no database" in run("database", "quota", "limited=1G", "typo=1G", "--cluster", addresses, status=1)
    assert "invalid quota" in run("database", "quota", "limited=0", "--cluster", addresses, status=2)
    assert list_databases(addresses)["limited"]["quota"] == 10 << 30
    assert run("database", "quota", "limited=none", "--cluster", addresses) == "limited has no quota\n"
    assert list_databases(addresses)["limited"]["quota"] == 0
    run("database", "drop", "limited", "--yes", "--cluster", addresses)
