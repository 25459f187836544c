from BTrees import _trees
from BTrees._trees import difference as difference
from BTrees._trees import intersection as intersection
from BTrees._trees import multiunion as multiunion
from BTrees._trees import union as union
from BTrees._trees import weightedIntersection as weightedIntersection
from BTrees._trees import weightedUnion as weightedUnion

class LQBTree(_trees.Tree[int, int]): ...
class LQBucket(_trees.Items[int, int]): ...
class LQTreeSet(_trees.Set[int]): ...
class LQSet(_trees.Set[int]): ...

BTree = LQBTree
Bucket = LQBucket
TreeSet = LQTreeSet
Set = LQSet
