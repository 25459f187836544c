from BTrees import _trees
from BTrees._trees import difference as difference
from BTrees._trees import intersection as intersection
from BTrees._trees import multiunion as multiunion
from BTrees._trees import union as union
from BTrees._trees import weightedIntersection as weightedIntersection
from BTrees._trees import weightedUnion as weightedUnion

class UUBTree(_trees.Tree[int, int]): ...
class UUBucket(_trees.Items[int, int]): ...
class UUTreeSet(_trees.Set[int]): ...
class UUSet(_trees.Set[int]): ...

BTree = UUBTree
Bucket = UUBucket
TreeSet = UUTreeSet
Set = UUSet
