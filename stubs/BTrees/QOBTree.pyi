from typing import TypeVar

from BTrees import _trees
from BTrees._trees import difference as difference
from BTrees._trees import intersection as intersection
from BTrees._trees import multiunion as multiunion
from BTrees._trees import union as union

V = TypeVar("V")

class QOBTree(_trees.Tree[int, V]): ...
class QOBucket(_trees.Items[int, V]): ...
class QOTreeSet(_trees.Set[int]): ...
class QOSet(_trees.Set[int]): ...

BTree = QOBTree
Bucket = QOBucket
TreeSet = QOTreeSet
Set = QOSet
