"""The temporary directory for the blob files of a storage that has no `blob_dir`."""

from __future__ import annotations

import os
import shutil
import tempfile
import weakref
from pathlib import Path

from raftstorage.proto.util.forks import identify_process


class PrivateDirectory:
    """A temporary directory that only this user can read. It is removed at exit, but not by a forked child."""

    def __init__(self, prefix: str) -> None:
        self.path = Path(tempfile.mkdtemp(prefix=prefix))
        self.remove = weakref.finalize(self, self._remove, self.path, identify_process())

    @staticmethod
    def _remove(path: Path, creator: tuple[int, int]) -> None:
        if creator == identify_process():
            shutil.rmtree(path, ignore_errors=True)

    def ensure_exists(self) -> None:
        """Create the directory again, with the same permissions, if a cleaner has deleted it."""
        self.path.mkdir(0o700, exist_ok=True)
        if self.path.lstat().st_uid != os.geteuid():
            raise PermissionError(
                f"cannot use the temporary blob directory {self.path}: another user owns it. Open the database "
                "with a blob_dir"
            )
