from BTrees import _trees
from BTrees._trees import difference as difference
from BTrees._trees import intersection as intersection
from BTrees._trees import multiunion as multiunion
from BTrees._trees import union as union
from BTrees._trees import weightedIntersection as weightedIntersection
from BTrees._trees import weightedUnion as weightedUnion

class QQBTree(_trees.Tree[int, int]): ...
class QQBucket(_trees.Items[int, int]): ...
class QQTreeSet(_trees.Set[int]): ...
class QQSet(_trees.Set[int]): ...

BTree = QQBTree
Bucket = QQBucket
TreeSet = QQTreeSet
Set = QQSet
