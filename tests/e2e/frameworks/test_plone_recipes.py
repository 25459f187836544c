"""The recipes of the Plone guide, applied to configuration files with the layouts that Plone's tools generate."""

from __future__ import annotations

import configparser
import runpy
import subprocess
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import ZODB
from raftstorage.proto.tids import timestamp_tid
from ZODB.Connection import TransactionMetaData
from ZODB.MappingStorage import MappingStorage
from ZODB.tests.MinPO import MinPO
from ZODB.tests.StorageTestBase import zodb_pickle
from ZODB.utils import z64
from Zope2.Startup.options import ZopeWSGIOptions

from tests.campaigns.plone.image import ENTRY_POINT
from tests.campaigns.systemd.manual import PLONE
from tests.support.manual import read_blocks

ROOT = Path(__file__).parents[3]
FILTER = "egg:raftstorage#reservations"
INCLUDE = "%include package:raftstorage.client:zope.conf"
FILESTORAGE = "<filestorage>\n path Data.fs\n</filestorage>"
STORAGES = {
    "filestorage": FILESTORAGE,
    "crlf": "<filestorage>\r\n path Data.fs\r\n read-only false\r\n</filestorage>\r",
    "blobstorage": f"<blobstorage>\n blob-dir blobs\n{FILESTORAGE}\n</blobstorage>",
    "zeo": "<zeoclient>\n server zeo:8100\n</zeoclient>",
    "clientstorage": "%import ZEO\n<clientstorage>\n server zeo:8100\n</clientstorage>",
    "relstorage": "%import relstorage\n<relstorage>\n<postgresql>\n dsn x\n</postgresql>\n</relstorage>",
}
MOUNT = f"<zodb_db other>\n mount-point /other\n{FILESTORAGE}\n</zodb_db>"

#: The variables that may be set after the move, and the days of history that `pack` without options must keep.
VARIABLES_AFTER_MOVE = {
    "RAFTSTORAGE_URI ZEO_ADDRESS": "0",
    "RAFTSTORAGE_URI RELSTORAGE_DSN": "1",
    "RAFTSTORAGE_URI ZEO_ADDRESS RELSTORAGE_DSN": "0",
    "RAFTSTORAGE_URI": "1",
    "": "1",  # zope.conf names the cluster
}
#: Every option of zeopack and zodbpack, with the days of history that it must keep. None means a refusal.
PACK_OPTIONS = {
    **dict.fromkeys(["-d 7", "-d7", "--days 7", "--days=7"], "7"),
    "-d 0": "0",
    "-d 0.5": "0.5",
    **dict.fromkeys(["-d", "-d -1", "-d 7 -t 02:00", "--time=02:00", "--help"]),
    **dict.fromkeys(["-u socket", "-U socket", "-h zeo -p 8100", "-S 2", "-d 7 zeo:8100:2"]),
    **dict.fromkeys(["--prepack", "--prepack -d 7", "--use-prepack-state", "--check-refs-only"]),
}
#: The other commands of the official image, which is also the base of Cookieplone's image.
OTHER_COMMANDS = (
    "start",
    "create-classic",
    "create-volto",
    "create-site",
    "console",
    "import Plone export",
    "run script.py pack",
    "addzopeuser pack password",
    "bin/zeopack -d 7 zeo:8100",
)


@pytest.fixture(autouse=True)
def _select_database(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTSTORAGE_URI", "raftstorage://a:1,b:2/shop")


def generate(home: Path, storage: str, name: str = "main", application: str = "zope") -> None:
    for directory in ("etc", "var"):
        (home / directory).mkdir()
    database = f"<zodb_db {name}>\n cache-size 123\n{storage}\n mount-point /\n</zodb_db>"
    (home / "etc/zope.conf").write_text(f"instancehome {home}\n{database}\n{MOUNT}\n")
    pipeline = f"[pipeline:main]\npipeline =\n    translogger\n    {application}\n"
    (home / "etc/zope.ini").write_text(f"[app:zope]\nuse = egg:Zope#main\n\n{pipeline}")


def run_script(home: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["sh", ROOT / "docs/examples/use-raftstorage.sh", home], capture_output=True, text=True)


def load_databases(home: Path) -> list[Any]:
    return [each.config for each in ZopeWSGIOptions(str(home / "etc/zope.conf"))().configroot.databases]


@pytest.mark.parametrize("storage", STORAGES)
def test_the_script_replaces_the_main_storage_and_adds_the_filter_once(tmp_path: Path, storage: str) -> None:
    generate(tmp_path, STORAGES[storage])
    assert [run_script(tmp_path).returncode for _ in range(2)] == [0, 0]
    main, mounted = load_databases(tmp_path)
    assert (main.storage.addresses, main.cache_size) == (("a:1", "b:2/shop"), 123)
    assert main.storage.options["blob_dir"] == f"{tmp_path}/var/blobcache"
    assert mounted.storage.config.path == "Data.fs"
    ini = configparser.ConfigParser()
    ini.read(tmp_path / "etc/zope.ini")
    assert ini["pipeline:main"]["pipeline"].split() == ["translogger", FILTER, "zope"]


def test_the_script_accepts_and_keeps_crlf_in_zope_ini(tmp_path: Path) -> None:
    generate(tmp_path, FILESTORAGE)
    ini = tmp_path / "etc/zope.ini"
    ini.write_text(ini.read_text(), newline="\r\n")
    assert [run_script(tmp_path).returncode for _ in range(2)] == [0, 0]
    assert ini.read_bytes().endswith(f"    translogger\r\n    {FILTER}\r\n    zope\r\n".encode())


@pytest.mark.parametrize("layout", [{"name": "site"}, {"application": "plone"}], ids=["zope.conf", "zope.ini"])
def test_the_script_fails_on_an_unknown_layout(tmp_path: Path, layout: dict[str, str]) -> None:
    generate(tmp_path, FILESTORAGE, **layout)
    done = run_script(tmp_path)
    assert (done.returncode, "add it by hand" in done.stderr) == (1, True)


@pytest.mark.parametrize(
    "storage",
    [
        f"<zlibstorage>\n{STORAGES['zeo']}\n</zlibstorage>",
        f"<blobstorage>\n blob-dir blobs\n<zlibstorage>\n{FILESTORAGE}\n</zlibstorage>\n</blobstorage>",
        f"%define BLOBCACHE cache\n<zlibstorage>\n{INCLUDE}\n</zlibstorage>",
    ],
    ids=["outermost", "inside blobstorage", "edited by hand"],
)
def test_a_wrapper_stays_around_the_new_storage(tmp_path: Path, storage: str) -> None:
    generate(tmp_path, f"%import zc.zlibstorage\n{storage}")
    assert [run_script(tmp_path).returncode for _ in range(2)] == [0, 0]
    assert load_databases(tmp_path)[0].storage.config.base.addresses == ("a:1", "b:2/shop")
    assert FILTER in (tmp_path / "etc/zope.ini").read_text()


@pytest.mark.parametrize(
    ("storage", "advice"),
    [
        ("<zeoclient>\n server zeo:8100\n Read-Only ON\n</zeoclient>", "?read_only=true"),
        ("<relstorage>\n read-only $(READ_ONLY)\n</relstorage>", "?read_only=true"),
        ("<blobstorage>\n<filestorage>\n pack-gc false\n</filestorage>\n</blobstorage>", "?pack_gc=false"),
        ("<pgjsonb>\n dsn x\n</pgjsonb>", "<pgjsonb> is an unknown storage"),
        (f"{INCLUDE}\n<zlibstorage>\n</zlibstorage>", "<zlibstorage> is an unknown storage"),
        (f"<demostorage>\n{FILESTORAGE}\n{STORAGES['zeo']}\n</demostorage>", "add it by hand"),
    ],
)
def test_the_script_changes_nothing_if_it_would_lose_a_protection(
    tmp_path: Path, storage: str, advice: str
) -> None:
    generate(tmp_path, storage)
    before = {path: path.read_text() for path in tmp_path.glob("etc/*")}
    done = run_script(tmp_path)
    assert (done.returncode, advice in done.stderr) == (1, True)
    assert {path: path.read_text() for path in tmp_path.glob("etc/*")} == before


def test_the_script_offers_no_equivalent_of_keep_history(tmp_path: Path) -> None:
    generate(tmp_path, "<relstorage>\n keep-history false\n</relstorage>")
    assert "keeps history until a pack" in run_script(tmp_path).stderr


def test_the_script_names_every_setting_that_it_drops(tmp_path: Path) -> None:
    section = "<relstorage>\n # a comment\n read-only false\n<postgresql>\n dsn password=secret\n</postgresql>"
    generate(tmp_path, f"<blobstorage>\n blob-dir blobs\n{section}\n</relstorage>\n</blobstorage>")
    before = (tmp_path / "etc/zope.conf").read_text()
    assert run_script(tmp_path).stderr.endswith(": blob-dir read-only <postgresql> dsn\n")
    assert run_script(tmp_path).stderr == ""
    assert (tmp_path / "etc/zope.conf.orig").read_text() == before


@pytest.mark.parametrize(
    ("variables", "given", "expected"),
    [
        ({"ZEO_READ_ONLY": "True"}, "", "?read_only=true"),
        ({"RELSTORAGE_READ_ONLY": "on"}, "?name=a", "?name=a&read_only=true"),
        ({"RELSTORAGE_PACK_GC": "false", "ZEO_READ_ONLY": "yes"}, "", "?read_only=true&pack_gc=false"),
        ({"ZEO_READ_ONLY": "true"}, "?name=a&read_only=false", "?name=a&read_only=false"),
        ({"ZEO_READ_ONLY": "false"}, "", ""),
    ],
)
def test_the_official_image_keeps_its_protections(
    tmp_path: Path, variables: dict[str, str], given: str, expected: str
) -> None:
    generate(tmp_path, STORAGES["blobstorage"])
    entry_point = tmp_path / "docker-entrypoint.sh"  # a mock that prints the URI that Plone would get
    entry_point.write_text("#!/bin/bash\nset -e\nprintenv | grep -o 'raftstorage://.*'\n")
    assert run_script(tmp_path).returncode == 0
    environment = {"RAFTSTORAGE_URI": f"raftstorage://a:1{given}", "ZEO_STORAGE": "2", **variables}
    done = subprocess.run(["bash", entry_point], env=environment, capture_output=True, text=True, check=True)
    assert done.stdout == f"raftstorage://a:1{expected}\n"
    assert "ZEO_STORAGE is ignored" in done.stderr


@pytest.mark.parametrize(("ours", "expected"), [({}, "zeo dsn\n"), ({"RAFTSTORAGE_URI": "a:1"}, "\n")])
def test_the_variable_overrides_those_of_the_official_image(
    tmp_path: Path, ours: dict[str, str], expected: str
) -> None:
    generate(tmp_path, STORAGES["blobstorage"])
    entry_point = tmp_path / "docker-entrypoint.sh"  # a mock that prints the variables that select a storage
    entry_point.write_text("#!/bin/bash\nset -e\necho $ZEO_ADDRESS $RELSTORAGE_DSN\n")
    entry_point.chmod(0o755)
    assert run_script(tmp_path).returncode == 0
    environment = {"ZEO_ADDRESS": "zeo", "RELSTORAGE_DSN": "dsn", **ours}
    assert subprocess.check_output([entry_point], env=environment, text=True) == expected


def build_image(home: Path, entry_point: str = ENTRY_POINT) -> None:
    generate(home, STORAGES["blobstorage"])
    (home / "docker-entrypoint.sh").write_text(entry_point)
    assert run_script(home).returncode == 0


def run_image(home: Path, command: str, **environment: str) -> subprocess.CompletedProcess[str]:
    arguments = ["bash", "docker-entrypoint.sh", *command.split()]
    return subprocess.run(arguments, cwd=home, env=environment, capture_output=True, text=True)


@pytest.mark.parametrize("variables", VARIABLES_AFTER_MOVE)
def test_each_command_of_the_image_keeps_its_meaning_or_refuses(tmp_path: Path, variables: str) -> None:
    build_image(tmp_path)
    environment = dict.fromkeys(variables.split(), "a:1")
    for options, days in {"": VARIABLES_AFTER_MOVE[variables], **PACK_OPTIONS}.items():
        done = run_image(tmp_path, f"pack {options}", **environment)
        if days is None:
            assert (done.returncode, done.stdout, "`raftstorage pack`" in done.stderr) == (2, "", True), options
        else:
            assert done.stdout == f"run etc/zope.conf etc/raftstorage_pack.py {days}\n", options
    for command in OTHER_COMMANDS:
        assert run_image(tmp_path, command, **environment).stdout.replace(" etc/zope.conf", "") == f"{command}\n"


@pytest.mark.parametrize(("variable", "tool"), [("ZEO_ADDRESS", "zeopack"), ("RELSTORAGE_DSN", "zodbpack")])
def test_the_image_packs_the_old_storage_before_the_move(tmp_path: Path, variable: str, tool: str) -> None:
    build_image(tmp_path)
    assert run_image(tmp_path, "pack --any option", **{variable: "old"}).stdout == f"{tool} --any option\n"


@pytest.mark.parametrize(("days", "kept"), [("7", [3, 2, 1]), ("1", [3, 2]), ("0", [3])])
def test_the_image_keeps_the_given_days_of_history(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, days: str, kept: list[int]
) -> None:
    build_image(tmp_path)
    storage, now = MappingStorage(), time.time()
    for number, age_days in enumerate([9, 8, 2, 0.5]):
        meta = TransactionMetaData(description=str(number))
        previous = storage.lastTransaction()
        storage.tpc_begin(meta, timestamp_tid(now - age_days * 86400))
        storage.store(z64, previous, zodb_pickle(MinPO(number)), "", meta)
        storage.tpc_vote(meta)
        storage.tpc_finish(meta)
    with closing(ZODB.DB(storage)) as db:
        monkeypatch.setattr("Zope2.DB", db)
        monkeypatch.setattr("sys.argv", ["zconsole", "run", "etc/zope.conf", "etc/raftstorage_pack.py", days])
        runpy.run_path(str(tmp_path / "etc/raftstorage_pack.py"))
        assert [int(each["description"]) for each in db.history(z64, 10)] == kept


def test_an_upgrade_leaves_only_the_new_wheel(tmp_path: Path) -> None:
    """Of several wheels, `uv add` takes the last, and the shell sorts 0.9.0 after 0.10.0."""
    (printed,) = read_blocks(PLONE, "Add the package to your project")
    (tmp_path / "CHECKOUT").symlink_to(ROOT)
    for wheel in ("raftstorage-0.9.0-py3-none-any.whl", "raftstorage-0.10.0-py3-none-any.whl"):
        mock_pip = f"pip() {{ mkdir -p vendor && touch vendor/{wheel}; }}\n"
        subprocess.run(["sh", "-ec", mock_pip + printed], cwd=tmp_path, check=True)
        assert [path.name for path in tmp_path.glob("vendor/*.whl")] == [wheel]


def test_the_buildout_recipe_replaces_the_storage_and_has_the_filter(tmp_path: Path) -> None:
    (printed,) = [each for each in read_blocks(PLONE, language="ini") if "[buildout]" in each]
    buildout = configparser.RawConfigParser()
    buildout.read_string(printed.replace("${buildout:directory}", str(tmp_path)))
    generate(tmp_path, buildout["instance"]["storage-wrapper"] % STORAGES["blobstorage"])  # as the recipe does
    assert load_databases(tmp_path)[0].storage.addresses == ("a:1", "b:2/shop")
    assert buildout["instance"]["pipeline"].split()[-2:] == [FILTER, "zope"]
