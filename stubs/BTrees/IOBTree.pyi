from typing import TypeVar

from BTrees import _trees
from BTrees._trees import difference as difference
from BTrees._trees import intersection as intersection
from BTrees._trees import multiunion as multiunion
from BTrees._trees import union as union

V = TypeVar("V")

class IOBTree(_trees.Tree[int, V]): ...
class IOBucket(_trees.Items[int, V]): ...
class IOTreeSet(_trees.Set[int]): ...
class IOSet(_trees.Set[int]): ...

BTree = IOBTree
Bucket = IOBucket
TreeSet = IOTreeSet
Set = IOSet
