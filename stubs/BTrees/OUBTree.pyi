from typing import TypeVar

from BTrees import _trees
from BTrees._trees import difference as difference
from BTrees._trees import intersection as intersection
from BTrees._trees import union as union
from BTrees._trees import weightedIntersection as weightedIntersection
from BTrees._trees import weightedUnion as weightedUnion

K = TypeVar("K")

class OUBTree(_trees.Tree[K, int]): ...
class OUBucket(_trees.Items[K, int]): ...
class OUTreeSet(_trees.Set[K]): ...
class OUSet(_trees.Set[K]): ...

BTree = OUBTree
Bucket = OUBucket
TreeSet = OUTreeSet
Set = OUSet
