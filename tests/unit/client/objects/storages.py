"""Third-party storages for the tests of the object database."""

from __future__ import annotations

from pathlib import Path
from typing import Any


def relstorage(directory: Path, *, history: bool = True) -> Any:
    # A quick run imports this module without RelStorage.
    from relstorage.adapters.sqlite.adapter import Sqlite3Adapter
    from relstorage.options import Options
    from relstorage.storage import RelStorage

    options = Options(keep_history=history)
    return RelStorage(Sqlite3Adapter(str(directory), pragmas={}, options=options), options=options)
