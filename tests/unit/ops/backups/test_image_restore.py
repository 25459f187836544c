"""A restore from an image on a disk that really fills."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.ledger import run
from tests.unit.ops.backups.image_model import Site

pytestmark = pytest.mark.integration

#: Restores onto a small disk, which it enlarges if the restore says that it waits.
SCRIPT = """
mount -t tmpfs -o size=32m none disk || exit 77
"$0" restore "$1" --dir disk/node 2>&1 | while read -r line; do
    echo "$line"
    case "$line" in *"waits for space"*) mount -o remount,size=256m disk;; esac
done
test -f disk/node/node.json
"""


@pytest.mark.parametrize("is_packed", [True, False])
def test_a_full_disk_ends_the_use_of_the_image_only_if_the_segments_fit(tmp_path, is_packed):
    (tmp_path / "disk").mkdir()
    if subprocess.run(["unshare", "-m", "true"], capture_output=True).returncode:
        pytest.skip("cannot mount in a private namespace")
    with Site(tmp_path) as site:
        for number in range(34):
            with site.open(0).transaction() as connection:
                connection.root.data = os.urandom(1 << 20)
            if number == 9:
                site.back_up()
                site.save_image()
        site.back_up()
        if is_packed:
            run("pack", "--days", "0", "--cluster", site.addresses)
            site.commit()
            site.back_up()
    command = ["unshare", "-m", "sh", "-c", SCRIPT, Path(sys.executable).with_name("raftstorage"), site.location]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100)
    if done.returncode == 77:
        pytest.skip(f"cannot mount in a private namespace: {done.stderr}")
    assert done.returncode == 0 and "restoring from the image" in done.stdout, done.stdout
    assert ("restoring from the segments" in done.stdout) == is_packed, done.stdout
    assert ("waits for space" in done.stdout) != is_packed, done.stdout
