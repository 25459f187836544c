"""Waits until the database has a Plone site. If Zope started earlier, it would conflict with `create_site.py`."""

import os
import time
from typing import Any

import ZODB
from raftstorage.client.config.uri import resolve_cluster
from ZODB.utils import z64

POLL_SECONDS = 2


def has_site(folder: Any) -> bool:
    """Return whether a Plone site is in this Zope folder, or in a folder below it."""
    subfolders = folder.objectValues(["Folder", "Folder (Ordered)"])
    return bool(folder.objectIds("Plone Site")) or any(map(has_site, subfolders))


open_storage, _ = resolve_cluster(os.environ["RAFTSTORAGE_URI"], read_only=True)
storage = open_storage()
print("waiting until the database has a Plone site", flush=True)  # noqa: T201
while storage.lastTransaction() == z64:
    time.sleep(POLL_SECONDS)
with ZODB.DB(storage).transaction() as connection:
    while (app := connection.root().get("Application")) is None or not has_site(app):
        time.sleep(POLL_SECONDS)
        connection.sync()
