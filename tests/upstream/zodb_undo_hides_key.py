"""ZODB 6.4: undoing the deletion of a leaf's first key restores a boundary that a later key has crossed.

The two transactions have no record in common, so the undo succeeds. Needs only ZODB. Prints what it saw, and exits
with status 1 while the fault exists.
"""

import sys
import tempfile

import transaction
import ZODB
from BTrees.OOBTree import OOBTree

with tempfile.TemporaryDirectory() as directory:
    db = ZODB.DB(f"{directory}/Data.fs")
    connection = db.open()
    connection.root.tree = tree = OOBTree(dict.fromkeys(range(0, 1000, 10)))
    transaction.commit()
    boundary = tree.__getstate__()[0][1]
    del tree[boundary]
    transaction.commit()
    deletion = db.undoLog(0, 1)[0]["id"]
    tree[key := boundary + 1] = None
    transaction.commit()
    db.undo(deletion)
    transaction.commit()
    is_found, is_listed = key in tree, key in list(tree)
    db.close()
print(f"found by a lookup: {is_found}; found by iteration: {is_listed}")
sys.exit(is_found != is_listed)
