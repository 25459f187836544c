"""Lets a loaded blob be updated after its committed file has been evicted from the blob directory.

In the modes "a" and "r+", ZODB's `Blob.open` copies the file from the path that it had when the blob was loaded.
If that file is gone, `open` raises an error but keeps an empty working copy, which an abort does not discard. A
retry would then commit the blob without its earlier content.
"""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path
from typing import Any

from raftstorage.client.zodb import blob, stack


def set_committed_file(obj: blob.Blob, path: str) -> None:
    """Point a blob that is being loaded at its file."""
    obj._p_blob_uncommitted = None
    obj._p_blob_committed = path
    if not path.endswith(blob.SAVEPOINT_SUFFIX):  # savepoint files are never evicted
        obj.__dict__["open"] = partial(_open_blob, obj)  # Blob does not support subclassing


def protect_zodb_blob(oid: bytes, path: str) -> None:
    """Call `set_committed_file` if a ZODB connection is loading the blob `oid` in this thread."""
    load = stack.find_load()
    if load is not None and isinstance(load.obj, blob.Blob) and load.obj._p_oid == oid:
        set_committed_file(load.obj, path)


def _open_blob(obj: blob.Blob, mode: str = "r") -> Any:
    """Like `Blob.open`, but read the committed data through the storage, which downloads a missing file."""
    if mode in ("a", "r+") and not obj.opened() and not obj._p_blob_uncommitted:
        with obj._p_jar._storage.openCommittedBlobFile(obj._p_oid, obj._p_serial) as committed:
            try:
                blob.Blob.open(obj, "w").close()
                # A BlobFile is unbuffered, so its `write` could write only part of the data without an error.
                with Path(str(obj._p_blob_uncommitted)).open("wb") as working_copy:
                    shutil.copyfileobj(committed, working_copy)
            except BaseException:
                obj._p_invalidate()  # discards the incomplete working copy
                raise
    return blob.Blob.open(obj, mode)
