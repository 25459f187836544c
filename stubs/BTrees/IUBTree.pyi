from BTrees import _trees
from BTrees._trees import difference as difference
from BTrees._trees import intersection as intersection
from BTrees._trees import multiunion as multiunion
from BTrees._trees import union as union
from BTrees._trees import weightedIntersection as weightedIntersection
from BTrees._trees import weightedUnion as weightedUnion

class IUBTree(_trees.Tree[int, int]): ...
class IUBucket(_trees.Items[int, int]): ...
class IUTreeSet(_trees.Set[int]): ...
class IUSet(_trees.Set[int]): ...

BTree = IUBTree
Bucket = IUBucket
TreeSet = IUTreeSet
Set = IUSet
