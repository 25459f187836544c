from typing import TypeVar

from BTrees import _trees
from BTrees._trees import difference as difference
from BTrees._trees import intersection as intersection
from BTrees._trees import union as union
from BTrees._trees import weightedIntersection as weightedIntersection
from BTrees._trees import weightedUnion as weightedUnion

K = TypeVar("K")

class OIBTree(_trees.Tree[K, int]): ...
class OIBucket(_trees.Items[K, int]): ...
class OITreeSet(_trees.Set[K]): ...
class OISet(_trees.Set[K]): ...

BTree = OIBTree
Bucket = OIBucket
TreeSet = OITreeSet
Set = OISet
