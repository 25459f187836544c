"""The program of `helm test`. Its arguments are the addresses for writing and for reading.

An empty cluster must stay empty, because a backup can be restored only into empty databases. A secondary site
is read-only. In both cases the test commits nothing.
"""

import pickle
import sys
from contextlib import closing

from persistent.mapping import PersistentMapping
from raftstorage import client
from ZODB.Connection import TransactionMetaData
from ZODB.POSException import ReadOnlyError
from ZODB.utils import z64


def check_commit(write: str, read: str) -> str:
    """Commit an object and read it back. Nothing references the object, so the next pack removes it."""
    written = PersistentMapping(by="helm test")
    with client.open(write) as database, database.transaction() as connection:
        connection.add(written)
    with (
        client.open(read, read_only=True, consistency="linearizable") as database,
        database.connect() as connection,
    ):
        if connection.get(written._p_oid)["by"] != "helm test":
            sys.exit("the object that was read differs from the object that was committed")
    return f"committed and read back: object {written._p_oid.hex()}"


def check_vote(storage: client.ClientStorage) -> str:
    """Run the first phase of a commit, which requires the leader, and then abort."""
    transaction = TransactionMetaData()
    storage.tpc_begin(transaction)
    try:
        storage.store(z64, z64, pickle.dumps(PersistentMapping, 3) + pickle.dumps({}, 3), "", transaction)
        storage.tpc_vote(transaction)
    finally:
        storage.tpc_abort(transaction)
    return "the leader accepts writes; nothing was committed, so the database is still empty"


def main(write: str, read: str) -> str:
    with closing(
        client.ClientStorage(read, read_only=True, consistency="linearizable", wait_timeout=60)
    ) as reader:
        reader.sync()  # requires a leader with a quorum
        is_empty = reader.lastTransaction() == z64
    if "/" in read:
        from raftstorage.client.cluster.catalog import Catalog  # images without named databases do not have it

        is_empty = all(each.last_tid == z64 for each in Catalog(read).list().databases)
    try:
        if not is_empty:
            return check_commit(write, read)
        with closing(client.ClientStorage(write)) as storage:
            return check_vote(storage)
    except ReadOnlyError as error:
        return f"the cluster has a leader and serves reads; nothing was committed: {error}"


print(main(*sys.argv[1:]))  # noqa: T201
