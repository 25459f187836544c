from BTrees import _trees
from BTrees._trees import difference as difference
from BTrees._trees import intersection as intersection
from BTrees._trees import multiunion as multiunion
from BTrees._trees import union as union
from BTrees._trees import weightedIntersection as weightedIntersection
from BTrees._trees import weightedUnion as weightedUnion

class IIBTree(_trees.Tree[int, int]): ...
class IIBucket(_trees.Items[int, int]): ...
class IITreeSet(_trees.Set[int]): ...
class IISet(_trees.Set[int]): ...

BTree = IIBTree
Bucket = IIBucket
TreeSet = IITreeSet
Set = IISet
