"""ZODB 6.4: rolling back to a savepoint keeps the content that a later savepoint stored for a blob.

`TmpStore` uses one file name for all savepoints of a blob, so the later savepoint overwrites the earlier file.
Needs only ZODB. Prints what it saw, and exits with status 1 while the fault exists.
"""

import sys
import tempfile

import transaction
import ZODB
from ZODB.blob import Blob

with tempfile.TemporaryDirectory() as directory:
    db = ZODB.DB(f"{directory}/Data.fs", blob_dir=f"{directory}/blobs")
    db.open().root.blob = blob = Blob(b"first")
    first = transaction.savepoint()
    with blob.open("w") as file:
        file.write(b"second")
    transaction.savepoint()
    first.rollback()
    transaction.commit()
    with db.transaction() as connection, connection.root.blob.open() as file:
        content = file.read()
    db.close()
print(f"committed after the rollback to the first savepoint: {content!r}")
sys.exit(content != b"first")
