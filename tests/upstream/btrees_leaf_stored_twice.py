"""BTrees 6.5: an interior node whose only leaf is new pickles it inline, and the previous leaf refers to it too.

The leaf then exists twice, so that iteration and lookups disagree after the next insert. Needs only ZODB. Prints
what it saw, and exits with status 1 while the fault exists.
"""

import sys

import transaction
import ZODB
from BTrees.OOBTree import OOBTree


class SmallTree(OOBTree):
    max_leaf_size = max_internal_size = 2


connection = ZODB.connection(None)
connection.root.tree = tree = SmallTree(dict.fromkeys(range(11)))
transaction.commit()
del tree[5]
tree[13] = None
del tree[9]
transaction.commit()
connection.cacheMinimize()
tree[10.5] = None
is_found, is_listed = 10.5 in tree, any(key == 10.5 for key in tree)
print(f"found by a lookup: {is_found}; found by iteration: {is_listed}")
sys.exit(is_found != is_listed)
