"""Waits until the cluster at the given addresses no longer awaits its initial restore."""

import sys
import time

from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.errors import ClientDisconnected

POLL_SECONDS = 5

print("waiting until the restore is complete")  # noqa: T201
while True:
    try:
        if not Catalog(sys.argv[1]).list().awaits_restore:
            break
    except ClientDisconnected as error:
        print(error)  # noqa: T201
    time.sleep(POLL_SECONDS)
