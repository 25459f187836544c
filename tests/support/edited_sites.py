"""A small application with pages and blobs, for tests of copies."""

from __future__ import annotations

import random
from contextlib import suppress
from pathlib import Path
from typing import Any

from BTrees.OOBTree import OOBTree
from ZODB.blob import Blob
from ZODB.POSException import UndoError


def edit_site(db: Any, rng: random.Random, count: int, keys: int = 8) -> None:
    """Add, change and delete pages. Each page has a blob, and a BTree that is often empty."""
    for _ in range(count):
        with db.transaction("edit") as connection:
            pages, key = connection.root(), rng.randrange(keys)
            if key not in pages:
                pages[key] = OOBTree({"file": Blob(rng.randbytes(100)), "tags": OOBTree()})
            elif (choice := rng.random()) < 0.25:
                del pages[key]
            elif choice < 0.5:
                with pages[key]["file"].open("w") as file:
                    file.write(rng.randbytes(100))
            elif pages[key]["tags"].pop("tag", None) is None:
                pages[key]["tags"]["tag"] = rng.randrange(1000)


def undo_last(db: Any) -> None:
    for entry in db.undoLog(0, 1):
        with suppress(UndoError), db.transaction() as connection:
            db.undo(entry["id"], connection.transaction_manager.get())


def read_site(db: Any) -> dict[int, Any]:
    """Return what the application sees."""
    with db.transaction() as connection:
        pages = connection.root().items()
        return {key: (Path(page["file"].committed()).read_bytes(), dict(page["tags"])) for key, page in pages}
