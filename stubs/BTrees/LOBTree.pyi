from typing import TypeVar

from BTrees import _trees
from BTrees._trees import difference as difference
from BTrees._trees import intersection as intersection
from BTrees._trees import multiunion as multiunion
from BTrees._trees import union as union

V = TypeVar("V")

class LOBTree(_trees.Tree[int, V]): ...
class LOBucket(_trees.Items[int, V]): ...
class LOTreeSet(_trees.Set[int]): ...
class LOSet(_trees.Set[int]): ...

BTree = LOBTree
Bucket = LOBucket
TreeSet = LOTreeSet
Set = LOSet
