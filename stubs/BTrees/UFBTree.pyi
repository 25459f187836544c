from BTrees import _trees
from BTrees._trees import difference as difference
from BTrees._trees import intersection as intersection
from BTrees._trees import multiunion as multiunion
from BTrees._trees import union as union
from BTrees._trees import weightedIntersection as weightedIntersection
from BTrees._trees import weightedUnion as weightedUnion

class UFBTree(_trees.Tree[int, float]): ...
class UFBucket(_trees.Items[int, float]): ...
class UFTreeSet(_trees.Set[int]): ...
class UFSet(_trees.Set[int]): ...

BTree = UFBTree
Bucket = UFBucket
TreeSet = UFTreeSet
Set = UFSet
