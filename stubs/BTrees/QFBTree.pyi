from BTrees import _trees
from BTrees._trees import difference as difference
from BTrees._trees import intersection as intersection
from BTrees._trees import multiunion as multiunion
from BTrees._trees import union as union
from BTrees._trees import weightedIntersection as weightedIntersection
from BTrees._trees import weightedUnion as weightedUnion

class QFBTree(_trees.Tree[int, float]): ...
class QFBucket(_trees.Items[int, float]): ...
class QFTreeSet(_trees.Set[int]): ...
class QFSet(_trees.Set[int]): ...

BTree = QFBTree
Bucket = QFBucket
TreeSet = QFTreeSet
Set = QFSet
