"""Waits until the cluster no longer awaits its initial restore, and then runs a command.

The arguments are the cluster's addresses and the command.
"""

import os
import signal
import sys
import time

from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.errors import ClientDisconnected

POLL_SECONDS = 5

# Without a handler, a container's first process ignores SIGTERM.
signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
addresses, *command = sys.argv[1:]
print("waiting until the restore is complete", flush=True)  # noqa: T201
while True:
    try:
        if not Catalog(addresses).list().awaits_restore:
            break
    except ClientDisconnected as error:
        print(error, flush=True)  # noqa: T201
    time.sleep(POLL_SECONDS)
os.execvp(command[0], command)  # noqa: S606
