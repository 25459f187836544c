"""Fallbacks for `ZODB.blob`: the Blob class and blob directory layouts."""

from __future__ import annotations

import os
import shutil
import stat
import tempfile
import weakref
from io import FileIO
from pathlib import Path
from typing import Any, Protocol

from persistent import Persistent
from raftstorage.proto.util.presence import exists

BLOB_SUFFIX, SAVEPOINT_SUFFIX = ".blob", ".spb"
LAYOUT_MARKER = ".layout"
MODES = ("r", "w", "r+", "a", "c")


class BlobError(Exception):
    """The blob's current state does not allow the requested access."""


class Blob(Persistent):  # type: ignore[misc]
    """Binary data that is too large for a record, and is stored in a separate file."""

    _p_blob_uncommitted: str | None = None  # path of the file with uncommitted changes
    _p_blob_committed: str | None = None

    def __init__(self, data: bytes | None = None) -> None:
        if type(self) is not Blob:
            raise TypeError("Blobs do not support subclassing.")
        self.__setstate__()
        if data is not None:
            with self.open("w") as file:
                file.write(data)

    def __setstate__(self, state: None = None) -> None:
        self._v_open: weakref.WeakSet[BlobFile] = weakref.WeakSet()

    def __getstate__(self) -> None:
        return None

    def _p_deactivate(self) -> None:
        if not self.opened():
            super()._p_deactivate()

    def _p_invalidate(self) -> None:
        if self._p_changed is None:
            return
        for file in list(self._v_open):
            file.close()
        if self._p_blob_uncommitted:
            Path(self._p_blob_uncommitted).unlink(missing_ok=True)
            self._p_blob_uncommitted = None
        super()._p_invalidate()

    def opened(self) -> bool:
        return any(not file.closed for file in self._v_open)

    def open(self, mode: str = "r") -> Any:
        """Open the blob and return a binary file.

        Mode "c" opens the committed data for reading, and the file stays usable after the transaction ends.
        """
        if mode not in MODES:
            raise ValueError("invalid mode", mode)
        if mode == "c":
            self.committed()
            return self._p_jar._storage.openCommittedBlobFile(self._p_oid, self._p_serial)
        self._require_closed("" if mode == "r" else "r")
        if mode == "r" and not self._p_blob_uncommitted and self._p_blob_committed:
            file = self._p_jar._storage.openCommittedBlobFile(self._p_oid, self._p_serial, self)
        else:
            if self._p_blob_uncommitted is None:
                self._create_uncommitted_file(copy=mode in ("r+", "a"))
            file = BlobFile(self._p_blob_uncommitted, mode, self)
        self._v_open.add(file)
        if mode != "r":
            self._p_changed = True
        return file

    def committed(self) -> str:
        """Return the path of the committed data, for reading. Raises BlobError if changes are uncommitted."""
        path = self._p_blob_committed
        if self._p_blob_uncommitted or not path or path.endswith(SAVEPOINT_SUFFIX):
            raise BlobError("Uncommitted changes")
        return str(self._p_jar._storage.loadBlob(self._p_oid, self._p_serial))

    def consumeFile(self, filename: str) -> None:  # noqa: N802
        """Replace the blob's data with the content of a file. The file is moved, not copied."""
        self._require_closed("r")
        made = self._p_blob_uncommitted is None
        if made:
            self._create_uncommitted_file()
        try:
            working_copy = Path(str(self._p_blob_uncommitted))
            # A copy from another file system can fail halfway, so it must not write to the working copy.
            with tempfile.TemporaryDirectory(dir=working_copy.parent) as directory:
                staged = Path(directory, working_copy.name)
                rename_or_copy_blob(filename, staged, chmod=False)
                staged.replace(working_copy)
        except BaseException:
            if made:
                self._p_blob_uncommitted = None
            raise
        self._p_changed = True

    def _require_closed(self, modes: str) -> None:
        for file in self._v_open:
            if not file.closed and (file.writable() or modes):
                raise BlobError(f"Already opened for {'writing' if file.writable() else 'reading'}.")

    def _create_uncommitted_file(self, *, copy: bool = False) -> None:
        directory = self._p_jar.db().storage.temporaryDirectory() if self._p_jar is not None else None
        descriptor, path = tempfile.mkstemp(dir=directory, prefix="BUC")
        os.close(descriptor)
        if copy and self._p_blob_committed:
            shutil.copyfile(self._p_blob_committed, path)
        self._p_blob_uncommitted = path
        self._v_cleaning = weakref.finalize(self, Path(path).unlink, missing_ok=True)

    def _uncommitted(self) -> str | None:
        """Transfer ownership of the uncommitted file, if any, to the caller. Returns its path or None."""
        if self._p_blob_uncommitted is None and self._p_blob_committed is None:
            self._create_uncommitted_file()
        path, self._p_blob_uncommitted = self._p_blob_uncommitted, None
        if path is not None:
            self._v_cleaning.detach()
        return path


class BlobFile(FileIO):
    def __init__(self, name: Any, mode: str, blob: Blob) -> None:
        super().__init__(name, mode + "b")
        self.blob = blob  # keeps the blob alive while the file exists

    def __reduce__(self) -> Any:
        raise TypeError("Pickling a BlobFile is not allowed")


class Layout(Protocol):
    def getBlobFilePath(self, oid: bytes, tid: bytes) -> str: ...  # noqa: N802


class _BushyLayout:
    """ZODB's "bushy" layout: eight nested directories, one for each byte of the oid."""

    def getBlobFilePath(self, oid: bytes, tid: bytes) -> str:  # noqa: N802
        return str(Path(*(f"0x{byte:02x}" for byte in oid), f"0x{tid.hex().lstrip('0')}{BLOB_SUFFIX}"))


class _LawnLayout:
    """ZODB's "lawn" layout: one directory per oid."""

    def getBlobFilePath(self, oid: bytes, tid: bytes) -> str:  # noqa: N802
        return str(Path(f"0x{int.from_bytes(oid):02x}", f"0x{tid.hex().lstrip('0')}{BLOB_SUFFIX}"))


LAYOUTS: dict[str, Layout] = {"bushy": _BushyLayout(), "lawn": _LawnLayout()}


class FilesystemHelper:
    """Maps blob revisions to file names in a directory that has one of the LAYOUTS."""

    def __init__(self, base_dir: str, layout_name: str) -> None:
        self.base_dir = str(Path(base_dir).absolute()) + os.path.sep
        self.temp_dir = str(Path(base_dir, "tmp"))
        self.layout_name = layout_name
        self.layout = LAYOUTS[layout_name]

    def create(self) -> None:
        Path(self.temp_dir).mkdir(parents=True, exist_ok=True)
        marker = Path(self.base_dir, LAYOUT_MARKER)
        if not exists(marker):
            marker.write_text(self.layout_name)
        elif (found := marker.read_text().strip()) != self.layout_name:
            raise ValueError(f"the blob directory {self.base_dir} has layout `{found}`, not `{self.layout_name}`")

    def getBlobFilename(self, oid: bytes, tid: bytes) -> str:  # noqa: N802
        return str(Path(self.base_dir, self.layout.getBlobFilePath(oid, tid)))


def rename_or_copy_blob(source: Any, target: Any, chmod: bool = True) -> None:
    """Move a file, falling back to copy and delete if it cannot be renamed, such as across file systems."""
    try:
        Path(source).replace(target)
    except OSError:
        shutil.copyfile(source, target)
        Path(source).unlink()
    if chmod:
        set_not_writable(target)


def set_not_writable(path: Any) -> None:
    """Make a file read-only, and readable by everyone who can read its directory."""
    readable = Path(path).parent.stat().st_mode & (stat.S_IRUSR | stat.S_IRGRP | stat.S_IROTH)
    mode = stat.S_IMODE(Path(path).stat().st_mode) & ~(stat.S_IWUSR | stat.S_IWGRP | stat.S_IWOTH)
    Path(path).chmod(mode | readable)
