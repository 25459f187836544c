"""The databases from which the site moves: a ZEO server, and a history-free RelStorage on PostgreSQL."""

from __future__ import annotations

import re
from contextlib import ExitStack
from pathlib import Path

from raftstorage.ops.bench.postgresql import postgresql_server
from raftstorage.ops.bench.zeo import zeo_server

from tests.support.manual import find_blocks, read_page

GUIDE = read_page("guide/moving-plone.md")


class Origin(ExitStack):
    """A running database server.

    Attributes:
        directory: The directory in which the guide's commands run.
        variable: The guide's assignment of the shell variable `old`.
        section: The storage's section for `Site.generate`.
    """

    directory: Path
    variable: str
    section: str

    def start(self) -> None:
        """Start the server, if the guide has stopped it."""

    def stop(self) -> None:
        """Stop the server, if the guide says so."""


class Zeo(Origin):
    def __init__(self, base: Path) -> None:
        super().__init__()
        self.directory = base / "zeo"
        (self.variable,) = re.findall(r"old=.*Data\.fs.*", GUIDE)
        self.start()

    def start(self) -> None:
        address = self.enter_context(zeo_server(self.directory.parent))
        self.section = (
            f"%import ZEO\n<clientstorage>\nserver {address}\nserver-sync on\n"
            "blob-dir {var}/zeo-blobs\n</clientstorage>"
        )

    def stop(self) -> None:
        self.close()


class RelStorage(Origin):
    def __init__(self, base: Path) -> None:
        super().__init__()
        self.directory = base
        (self.variable,) = re.findall(r"old=relstorage.*", GUIDE)
        (printed,) = [each for each in find_blocks(GUIDE) if "%import relstorage" in each]
        text = re.sub("dsn .*", f"dsn {self.enter_context(postgresql_server()).dsn}", printed)
        (base / "relstorage.conf").write_text(text)
        self.section = text.replace("import-cache", "{var}/relstorage-blobs")


ORIGINS = {"zeo": Zeo, "relstorage": RelStorage}
