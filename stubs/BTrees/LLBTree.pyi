from BTrees import _trees
from BTrees._trees import difference as difference
from BTrees._trees import intersection as intersection
from BTrees._trees import multiunion as multiunion
from BTrees._trees import union as union
from BTrees._trees import weightedIntersection as weightedIntersection
from BTrees._trees import weightedUnion as weightedUnion

class LLBTree(_trees.Tree[int, int]): ...
class LLBucket(_trees.Items[int, int]): ...
class LLTreeSet(_trees.Set[int]): ...
class LLSet(_trees.Set[int]): ...

BTree = LLBTree
Bucket = LLBucket
TreeSet = LLTreeSet
Set = LLSet
