"""After `pip install .`, the wheel opens a storage without this checkout, and has the types for a user's mypy."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.compatibility.typed_programs import LIBRARY, SHOP

ROOT = Path(__file__).parents[3]
SOURCES = ("pyproject.toml", "README.md", "LICENSE", "proto", "node", "client", "ops", "stubs", ".typing")

SCRIPT = """
import sys
from pathlib import Path
place = Path(sys.argv[1])
import raftstorage.client, raftstorage.node, raftstorage.ops, raftstorage.proto
for part in (raftstorage.client, raftstorage.node, raftstorage.ops, raftstorage.proto):
    assert Path(part.__file__).is_relative_to(place), part.__file__
    assert Path(part.__file__).with_name("py.typed").is_file()
assert list(Path(raftstorage.proto.__file__).parent.glob("*.proto"))
from raftstorage.node.engine.store.rocksdb import RocksStore
RocksStore(place / "store").close()  # a server's store needs a packaged options file
import ZODB.config
db = ZODB.config.databaseFromString(f'''
%import raftstorage.client
<zodb>
  <raftstorage>
    directory {place}/database
  </raftstorage>
</zodb>
''')
with db.transaction() as connection:
    connection.root()["x"] = 1
db.close()
import zodburi
factory, arguments = zodburi.resolve_uri(f"raftstorage+embedded://{place}/database")
storage = factory()
assert len(list(storage.iterator())) == 2
storage.close()
print("opened")
"""


@pytest.fixture(scope="module")
def install_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory into which pip has installed the wheel that it built."""
    source, install_dir = tmp_path_factory.mktemp("source"), tmp_path_factory.mktemp("installed")
    for name in SOURCES:
        if (ROOT / name).is_dir():
            shutil.copytree(
                ROOT / name, source / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__")
            )
        else:
            shutil.copy(ROOT / name, source / name)
    done = subprocess.run(
        [sys.executable, "-m", "pip", "install", "-q", "--no-deps", "--target", str(install_dir), str(source)],
        capture_output=True,
        text=True,
        timeout=240,
    )
    assert done.returncode == 0, done.stderr
    return install_dir


def test_plain_install_is_complete(install_dir: Path, tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", SCRIPT, str(install_dir)],
        capture_output=True,
        text=True,
        timeout=120,
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(install_dir)},
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.strip() == "opened"
    assert [path.name for path in (install_dir / "raftstorage").glob("*.py")] == ["__main__.py"]
    assert [path.name for path in install_dir.rglob("cli.py")] == ["cli.py"], "the links have added no copy"


def run_mypy(install_dir: Path, name: str, program: str) -> str:
    """Return mypy's output. It finds the installation through PYTHONPATH, and cannot follow the editable hook."""
    (project := install_dir.with_name("project")).mkdir(exist_ok=True)  # the tests share its cache
    (project / name).write_text(program)
    command = [sys.executable, "-m", "mypy", "--strict", "--no-error-summary", name]
    environment = os.environ | {"PYTHONPATH": str(install_dir)}
    return subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True).stdout


def test_a_misspelt_attribute_and_a_wrong_key_are_found_and_nothing_else(install_dir: Path) -> None:
    output = run_mypy(install_dir, "shop.py", SHOP)
    errors = [line.partition("error: ")[2] for line in output.splitlines() if "error: " in line]
    assert [error.rpartition("[")[2] for error in errors] == [
        "attr-defined]", "index]", "arg-type]", "arg-type]", "typeddict-item]"
    ], output  # fmt: skip
    assert '"Car" has no attribute "nmae"' in errors[0]


def test_member_type_is_inferred(install_dir: Path) -> None:
    output = run_mypy(install_dir, "library.py", LIBRARY)
    messages = [line.split(": ", 2)[2].partition(";")[0] for line in output.replace("builtins.", "").splitlines()]
    assert messages == [
        'Revealed type is "library.Book | None"',
        'Revealed type is "library.Book"',
        'Revealed type is "library.Book"',
        'Revealed type is "list[library.Book]"',
        'Revealed type is "str | None"',
        'Revealed type is "dict[Any, int]"',
        'Revealed type is "list[dict[str, Any]]"',
        'Revealed type is "int"',
        'Revealed type is "library.Book | None"',
        'Revealed type is "list[library.Book]"',
        'Revealed type is "list[Any]"',
        '"Book" has no attribute "tilte"',
    ], output
