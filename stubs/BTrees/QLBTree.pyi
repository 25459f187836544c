from BTrees import _trees
from BTrees._trees import difference as difference
from BTrees._trees import intersection as intersection
from BTrees._trees import multiunion as multiunion
from BTrees._trees import union as union
from BTrees._trees import weightedIntersection as weightedIntersection
from BTrees._trees import weightedUnion as weightedUnion

class QLBTree(_trees.Tree[int, int]): ...
class QLBucket(_trees.Items[int, int]): ...
class QLTreeSet(_trees.Set[int]): ...
class QLSet(_trees.Set[int]): ...

BTree = QLBTree
Bucket = QLBucket
TreeSet = QLTreeSet
Set = QLSet
