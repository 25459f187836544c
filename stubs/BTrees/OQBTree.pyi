from typing import TypeVar

from BTrees import _trees
from BTrees._trees import difference as difference
from BTrees._trees import intersection as intersection
from BTrees._trees import union as union
from BTrees._trees import weightedIntersection as weightedIntersection
from BTrees._trees import weightedUnion as weightedUnion

K = TypeVar("K")

class OQBTree(_trees.Tree[K, int]): ...
class OQBucket(_trees.Items[K, int]): ...
class OQTreeSet(_trees.Set[K]): ...
class OQSet(_trees.Set[K]): ...

BTree = OQBTree
Bucket = OQBucket
TreeSet = OQTreeSet
Set = OQSet
