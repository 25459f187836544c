from typing import TypeVar

from BTrees import _trees
from BTrees._trees import difference as difference
from BTrees._trees import intersection as intersection
from BTrees._trees import union as union
from BTrees._trees import weightedIntersection as weightedIntersection
from BTrees._trees import weightedUnion as weightedUnion

K = TypeVar("K")

class OLBTree(_trees.Tree[K, int]): ...
class OLBucket(_trees.Items[K, int]): ...
class OLTreeSet(_trees.Set[K]): ...
class OLSet(_trees.Set[K]): ...

BTree = OLBTree
Bucket = OLBucket
TreeSet = OLTreeSet
Set = OLSet
