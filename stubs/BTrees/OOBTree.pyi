from typing import TypeVar

from BTrees import _trees
from BTrees._trees import difference as difference
from BTrees._trees import intersection as intersection
from BTrees._trees import union as union

K = TypeVar("K")
V = TypeVar("V")

class OOBTree(_trees.Tree[K, V]): ...
class OOBucket(_trees.Items[K, V]): ...
class OOTreeSet(_trees.Set[K]): ...
class OOSet(_trees.Set[K]): ...

BTree = OOBTree
Bucket = OOBucket
TreeSet = OOTreeSet
Set = OOSet
