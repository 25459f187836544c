"""Which directories a node considers writable, on a real file system."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

#: Checks each path in the arguments, without root's privileges.
CHECK = """
import os, pathlib, sys
from raftstorage.node.upkeep.directories import find_write_obstacle
if os.geteuid() == 0:
    os.setuid(65534)
for path in sys.argv[1:]:
    print(find_write_obstacle(pathlib.Path(path)))
"""

pytestmark = pytest.mark.integration


@pytest.fixture
def public_directory():
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        Path(name).chmod(0o755)
        yield Path(name)


def check(*paths, prefix=()):
    command = [*prefix, sys.executable, "-c", CHECK, *map(str, paths)]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()


def test_the_nearest_existing_parent_decides_and_nothing_is_created(public_directory):
    for name, mode in {"open": 0o777, "foreign": 0o555, "hidden": 0o000}.items():
        (public_directory / name).mkdir()
        (public_directory / name).chmod(mode)
    (public_directory / "file").touch()
    expected = {
        "open": "",
        "open/site/2": "",
        "foreign": "permission denied",
        "foreign/site/2": "it does not exist, and cannot be created: permission denied",
        "hidden/site": "permission denied",
        "file": "not a directory",
        "file/site": "not a directory",
    }
    assert check(*(public_directory / name for name in expected)) == list(expected.values())
    assert not list((public_directory / "open").iterdir())


def test_a_read_only_mount_is_named_as_the_cause(public_directory):
    """systemd's `ProtectSystem=strict` works by such a mount."""
    mount = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs -o ro none "$0" && exec "$@"', public_directory]
    if os.geteuid() or not shutil.which("unshare") or subprocess.run([*mount, "true"]).returncode:
        pytest.skip("needs the privilege to mount")
    assert check(public_directory, prefix=mount) == ["read-only file system"]
