"""The small clients beside an operation, as a program of either release: `bystanders ADDRESSES BLOB_DIR KIND...`.

Each kind repeats its call in a thread, and prints a `Call` as JSON. A line of input ends them, and names the
calls to make once afterwards.
"""

from __future__ import annotations

import sys

import ZODB

from tests.campaigns.grid.application import connect
from tests.campaigns.grid.calls import make_call, repeating_calls


def open_database(addresses: str, blob_dir: str) -> ZODB.DB:
    return ZODB.DB(connect(addresses, blob_dir=blob_dir, consistency="latest"))


def main(addresses: str, blob_dir: str, *kinds: str) -> None:
    # Each kind has its own storage, so that it does not share a connection with another kind.
    databases = {kind: open_database(addresses, f"{blob_dir}-{kind}") for kind in kinds}
    print("ready", flush=True)
    with repeating_calls([(db, kind) for kind, db in databases.items()], sys.stdout.fileno()):
        last_kinds = sys.stdin.readline().split()
    for kind in last_kinds:
        make_call(databases["write"], kind, sys.stdout.fileno())
    for db in databases.values():
        db.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
