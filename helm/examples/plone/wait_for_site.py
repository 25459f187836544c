"""Waits until the site /Plone exists. Zope must not start earlier, or it would conflict with `create_site.py`."""

import os
import time

import ZODB
from raftstorage.client.config.uri import resolve_cluster
from ZODB.utils import z64

POLL_SECONDS = 2

open_storage, _ = resolve_cluster(os.environ["RAFTSTORAGE_URI"], read_only=True)
storage = open_storage()
print("waiting until the site /Plone exists", flush=True)  # noqa: T201
while storage.lastTransaction() == z64:
    time.sleep(POLL_SECONDS)
with ZODB.DB(storage).transaction() as connection:
    while "Plone" not in connection.root().get("Application", ()):
        time.sleep(POLL_SECONDS)
        connection.sync()
