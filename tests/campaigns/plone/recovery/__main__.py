"""Recovers a deleted folder in a real Plone site, and copies the site to staging, with the manual's commands.

    python -m tests.campaigns.plone.recovery PLONE DIRECTORY [--seed N] [--seeds COUNT]

The site is a named database on three nodes with TLS, and has an encrypted backup in a SeaweedFS bucket. The folder
is recovered from the history while editors save, and from the backup after a pack. Each time, the folder must be
as it was before the deletion, and the other pages as they were after it. Both recipes for a copy then run twice.
A Classic UI site gets the cases of `classic.py`, `intact.py` and `ordinary.py`, and the model test of `model.py`
with COUNT seeds from N.

PLONE is an environment with Plone and RaftStorage. DIRECTORY must be new, and keeps the logs.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path

from raftstorage.ops.local import LocalCluster

from tests.bench.harness import run
from tests.campaigns.plone.editors import Editors
from tests.campaigns.plone.image import ENTRY_POINT
from tests.campaigns.plone.site import DEFAULT_RETRIES, ROOT, Site
from tests.campaigns.systemd.manual import OPERATING_PLONE
from tests.support.manual import read_blocks
from tests.unit.ops.backups.real_stores import seaweedfs

FROM_HISTORY, FROM_BACKUP = read_blocks("operations/restore.md", "Recover a deleted Plone page or folder")
PREVIEW, COMMIT = FROM_HISTORY.splitlines()
_, TO_LAPTOP, TO_STAGING = read_blocks(OPERATING_PLONE, "Copy production")  # `laptop.py` types the installation
STEPS = f"zconsole run instance/etc/zope.conf {Path(__file__).with_name('steps.py')}"
BACK_UP = "raftstorage backup s3://backups/site --all"
SAVES = 5


class Operator:
    """Types commands in `directory`, where `instance` is a Plone instance that the guide's script has edited."""

    def __init__(self, directory: Path, production: LocalCluster, site: Site) -> None:
        assert production.certificates is not None
        self._directory = directory
        self._site = site
        self._uri = f"raftstorage://{production.addresses}/shop"
        self._admin = f"RAFTSTORAGE_TLS={production.certificates.operator} RAFTSTORAGE_URI={production.addresses}"
        os.environ.update(RAFTSTORAGE_URI=self._uri, RAFTSTORAGE_TLS=str(production.certificates.writer))

    def type(self, commands: str, status: int = 0) -> str:
        """Run `commands` in a shell, and return their output. The last command must exit with `status`."""
        began = time.monotonic()
        done = subprocess.run(
            ["sh", "-c", commands],
            cwd=self._directory,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        print(f"$ {commands.strip()}\n{done.stdout}({time.monotonic() - began:.0f} s)", flush=True)
        assert done.returncode == status, f"the command exited with {done.returncode}"
        return done.stdout

    def create_site(self) -> None:
        self.type(f"{self._admin} raftstorage database create shop && raftstorage backup keygen backup.key")
        checks = "check_cases check_undone check_later_redirect check_later_view check_absolute_link"
        self.type(f"{STEPS} create check_unversioned build {checks} delete")
        # These steps use a second site, in a process of its own.
        self.type(f"{STEPS} check_later_translation check_shared_assets")

    def check_classic_site(self, seeds: range) -> None:
        # One case packs, and a pack would wait for the backup.
        self.type(f"{self._admin} raftstorage unsubscribe s3://backups/site")
        self.type(f"SEEDS='{' '.join(map(str, seeds))}' {STEPS} create_classic check_classic check_model")

    def recover_from_history(self) -> None:
        before = self._list_transactions()
        (deletion,) = [each["tid"] for each in before if each["description"] == "delete the folder"]
        for command in (f"undo {deletion}", "revert Application.Plone.news --at 1s"):
            assert "undelete.py" in self.type(f"raftstorage {command}", status=1)
        preview = self.type(PREVIEW)
        assert self._list_transactions() == before

        editors = Editors(self._site.urls, seed=1)
        self._site.start(self._uri)
        editors.create_folder()
        with editors.editing():
            editors.wait_for_saves(SAVES)
            report = self.type(COMMIT)
            editors.wait_for_saves(SAVES)
        editors.check_site()
        self._site.stop()
        print(f"{len(editors.saves)} saves, no failed request", flush=True)

        assert sum("undelete" in each["description"] for each in self._list_transactions()[: -len(before)]) == 1
        for output in (preview, report):
            assert output.partition("Not recovered:\n")[2].splitlines()[:-1] == [
                "  the relation relatedItems from /Plone/news/reports/story to /Plone/other/doomed",
                "  the relation relatedItems from /Plone/other/related-cleared to /Plone/news/reports/inner/deep",
            ]
        self.type(f"{STEPS} compare delete")

    def recover_from_backup(self) -> None:
        self.type(f"{self._admin} {BACK_UP}")
        self.type("cd instance && ZCONSOLE=zconsole ZEO_ADDRESS=zeo:8100 bash docker-entrypoint.sh pack")
        self.type(FROM_BACKUP)
        self.type(f"{STEPS} compare check_packed check_move_in_backup")
        self.type(f"{self._admin} {BACK_UP}")

    def copy_production(self, staging: LocalCluster) -> None:
        """Each copy must equal production, although the previous copy was changed."""
        assert staging.certificates is not None
        before = self._list_transactions()
        to_staging = f"export RAFTSTORAGE_TLS={staging.certificates.operator}\n"
        to_staging += TO_STAGING.replace("staging:7441", staging.addresses)
        for recipe in (f"unset RAFTSTORAGE_TLS\n{TO_LAPTOP}", to_staging):
            for _ in range(2):
                self.type(f"{recipe}{STEPS} compare change")
        self.type("rm -rf instance/var/blobcache")  # it belongs to staging, and later commands use production
        assert self._list_transactions() == before

    def _list_transactions(self) -> list[dict[str, str]]:
        """Return production's transactions, newest first."""
        command = ["raftstorage", "log", "--limit", "0", "--json", "--cluster", self._uri]
        return [json.loads(line) for line in subprocess.check_output(command).splitlines()]


def main(plone: Path, directory: Path, seed: int = 0, seeds: int = 5) -> None:
    programs, directory = plone.absolute() / "bin", directory.absolute()
    (directory / "s3").mkdir(parents=True)
    shutil.copy(ROOT / "docs/examples/undelete.py", directory)
    with ExitStack() as stack:
        site = stack.enter_context(Site(directory, programs))
        site.generate("<filestorage>\npath Data.fs\n</filestorage>")
        (directory / "instance").symlink_to("instance-0")
        (directory / "instance/docker-entrypoint.sh").write_text(ENTRY_POINT)
        site.use_raftstorage()
        _, credentials = stack.enter_context(seaweedfs(directory / "s3"))
        production = stack.enter_context(LocalCluster(3, directory / "production", tls=True, start_timeout=120))
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            del os.environ[name]
        os.environ.update(
            credentials | DEFAULT_RETRIES,
            PATH=f"{programs}:{os.environ['PATH']}",
            PYTHONPATH=str(ROOT),
            RAFTSTORAGE_BACKUP_KEY_FILE=str(directory / "backup.key"),
        )
        staging = stack.enter_context(LocalCluster(1, directory / "staging", tls=True, start_timeout=120))
        operator = Operator(directory, production, site)
        operator.create_site()
        operator.recover_from_history()
        operator.recover_from_backup()
        operator.copy_production(staging)
        operator.check_classic_site(range(seed, seed + seeds))
    print("all checks passed")


if __name__ == "__main__":
    run(main)
