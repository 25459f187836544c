"""Builds each data set, each side's cluster and each C library once, and keeps them for later runs."""

from __future__ import annotations

import shutil
import subprocess
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from raftstorage.ops.certificates.authority import local_certificates
from ZODB.serialize import referencesf

from tests.campaigns.grid.cluster import GridCluster
from tests.campaigns.grid.content import DATABASES, SITE_DATABASE
from tests.campaigns.grid.sites import Site, open_file_storage
from tests.support.released import Release


class Fixtures:
    """The prepared files below `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        directory.mkdir(parents=True, exist_ok=True)
        self.tls = local_certificates(directory / "certificates")

    def _build_once(self, name: str, build: Callable[[Path], object]) -> Path:
        """Return the directory `name`. It gets that name only when it is complete."""
        done, partial = self.directory / name, self.directory / "partial" / name
        if not done.exists():
            shutil.rmtree(partial, ignore_errors=True)
            partial.mkdir(parents=True)
            build(partial)
            done.parent.mkdir(parents=True, exist_ok=True)
            partial.rename(done)
        return done

    def compile_library(self, source: Path) -> Path:
        def build(directory: Path) -> None:
            subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", directory / "library.so", source], check=True)

        return self._build_once(f"libraries/{source.stem}", build) / "library.so"

    def build_source(self, site: Site) -> Path:
        """Return the directory of the site's FileStorage."""
        return self._build_once(f"sources/{site.name}", site.write)

    def build_packed_source(self, site: Site) -> Path:
        """Return the directory of the site, as FileStorage's own pack leaves it."""

        def build(directory: Path) -> None:
            shutil.copytree(self.build_source(site), directory, dirs_exist_ok=True)
            with closing(open_file_storage(directory, read_only=False)) as storage:
                storage.pack(time.time(), referencesf)

        return self._build_once(f"sources/{site.name}-packed", build)

    def build_cluster(self, release: Release, site: Site) -> Path:
        """Return the directory of a stopped cluster into which `release` has imported the site."""
        source = self.build_source(site)

        def build(directory: Path) -> None:
            with GridCluster(release, directory, self.tls) as cluster:
                cluster.run_command("database", "create", *DATABASES)
                files = source / "Data.fs", "--blob-dir", source / "blobs"
                cluster.run_command("import", *files, "--no-verify", database=SITE_DATABASE)
                cluster.wait_until_caught_up()
                cluster.wait_until_idle()
            for log in directory.glob("*.log"):
                log.unlink()

        return self._build_once(f"clusters/{release.name}/{site.name}", build)

    def build_backup(self, release: Release, site: Site) -> Path:
        """Return the location of a backup of the site that `release` has made."""

        def build(directory: Path) -> None:
            shutil.copytree(self.build_cluster(release, site), directory / "cluster")
            with GridCluster(release, directory / "cluster", self.tls) as cluster:
                cluster.run_command("backup", directory / "backup", database=SITE_DATABASE)
            shutil.rmtree(directory / "cluster")

        return self._build_once(f"backups/{release.name}/{site.name}", build) / "backup"
