from typing import TypeVar

from BTrees import _trees
from BTrees._trees import difference as difference
from BTrees._trees import intersection as intersection
from BTrees._trees import multiunion as multiunion
from BTrees._trees import union as union

V = TypeVar("V")

class UOBTree(_trees.Tree[int, V]): ...
class UOBucket(_trees.Items[int, V]): ...
class UOTreeSet(_trees.Set[int]): ...
class UOSet(_trees.Set[int]): ...

BTree = UOBTree
Bucket = UOBucket
TreeSet = UOTreeSet
Set = UOSet
