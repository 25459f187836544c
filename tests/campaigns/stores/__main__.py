"""Backups and offloading on real MinIO, Ceph and Garage servers. Exits with status 1 if a check fails.

    python -m tests.campaigns.stores CACHE [CHECK ...]

minio, ceph, garage   The manual's policy, lifecycle rule and commands, on each kind of bucket that the store has.
markers               A running job, `backup list` and `restore` behind MinIO's delete markers. A million markers
                      need two million inodes, and 4 GB in TMPDIR.
uploads               A backup to a locked MinIO bucket, while a proxy rejects one blob.
images                The model test of base images on MinIO, with the manual's policy.

The servers are installed into CACHE. That needs micromamba, and for Ceph root on Debian after `apt-get update`.
"""

import argparse
import os
import signal
import sys
import tempfile
from pathlib import Path

from tests.campaigns.stores.costs import check_markers, check_uploads
from tests.campaigns.stores.images import check_images
from tests.campaigns.stores.procedures import check_store
from tests.campaigns.stores.servers import Ceph, Garage, MinIO
from tests.campaigns.tier.setting import Setting

CHECKS = {
    "minio": (MinIO, check_store),
    "ceph": (Ceph, check_store),
    "garage": (Garage, check_store),
    "markers": (MinIO, check_markers),
    "uploads": (MinIO, check_uploads),
    "images": (MinIO, check_images),
}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cache", type=Path)
    parser.add_argument("checks", nargs="*", default=list(CHECKS))
    parser.add_argument("--markers", type=int, default=1_000_000)
    parser.add_argument("--failing-seconds", type=int, default=600)
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    if unknown := set(arguments.checks) - CHECKS.keys():
        parser.error(f"unknown check {min(unknown)}: choose from {', '.join(CHECKS)}")
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))  # stop the servers
    for name in [name for name in os.environ if "AWS_" in name]:
        del os.environ[name]
    failures = 0
    for name in arguments.checks:
        kind, check = CHECKS[name]
        with Setting(Path(tempfile.gettempdir())) as work:
            server = work.enter_context(kind(arguments.cache / kind.__name__.lower(), work.directory / "store"))
            print(f"{name}: {server.read_version()}", flush=True)
            os.environ.update(server.variables)
            check(work, server, arguments)
        failures += work.failures
    sys.exit(bool(failures))


if __name__ == "__main__":
    main()
