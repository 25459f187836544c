from BTrees import _trees
from BTrees._trees import difference as difference
from BTrees._trees import intersection as intersection
from BTrees._trees import multiunion as multiunion
from BTrees._trees import union as union
from BTrees._trees import weightedIntersection as weightedIntersection
from BTrees._trees import weightedUnion as weightedUnion

class LFBTree(_trees.Tree[int, float]): ...
class LFBucket(_trees.Items[int, float]): ...
class LFTreeSet(_trees.Set[int]): ...
class LFSet(_trees.Set[int]): ...

BTree = LFBTree
Bucket = LFBucket
TreeSet = LFTreeSet
Set = LFSet
