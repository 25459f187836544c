"""The readers of a live site, as a program of either release: `visitors ADDRESSES ZONE...`.

It keeps idle clients connected, and loads pages past the cache from the node of each zone, until its input ends.
"""

from __future__ import annotations

import os
import random
import sys
import threading
import time
from contextlib import suppress

from raftstorage.client import ClientStorage
from ZODB.POSException import POSError
from ZODB.utils import load_current, p64

from tests.campaigns.grid.application import connect
from tests.campaigns.grid.content import FIRST_PAGE_OID, MIN_PAGES

IDLE_CLIENTS = 24
LOADS_PER_SECOND = 50


def load_pages(storage: ClientStorage) -> None:
    due = time.monotonic()
    while True:
        with suppress(POSError):  # the bystanders measure the waits
            load_current(storage, p64(FIRST_PAGE_OID + random.randrange(MIN_PAGES)))
        due = max(due + 1 / LOADS_PER_SECOND, time.monotonic())
        time.sleep(max(0, due - time.monotonic()))


def main(addresses: str, *zones: str) -> None:
    idle = [connect(addresses) for _ in range(IDLE_CLIENTS)]
    for zone in zones:
        storage = connect(addresses, zone=zone, cache_size=1, read_ahead=0)
        threading.Thread(target=load_pages, args=[storage], daemon=True).start()
    print(f"{len(idle)} clients are ready", flush=True)
    sys.stdin.read()
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
