from BTrees import _trees
from BTrees._trees import difference as difference
from BTrees._trees import intersection as intersection
from BTrees._trees import multiunion as multiunion
from BTrees._trees import union as union
from BTrees._trees import weightedIntersection as weightedIntersection
from BTrees._trees import weightedUnion as weightedUnion

class IFBTree(_trees.Tree[int, float]): ...
class IFBucket(_trees.Items[int, float]): ...
class IFTreeSet(_trees.Set[int]): ...
class IFSet(_trees.Set[int]): ...

BTree = IFBTree
Bucket = IFBucket
TreeSet = IFTreeSet
Set = IFSet
