from BTrees import _trees
from BTrees._trees import difference as difference
from BTrees._trees import intersection as intersection
from BTrees._trees import multiunion as multiunion
from BTrees._trees import union as union
from BTrees._trees import weightedIntersection as weightedIntersection
from BTrees._trees import weightedUnion as weightedUnion

class UIBTree(_trees.Tree[int, int]): ...
class UIBucket(_trees.Items[int, int]): ...
class UITreeSet(_trees.Set[int]): ...
class UISet(_trees.Set[int]): ...

BTree = UIBTree
Bucket = UIBucket
TreeSet = UITreeSet
Set = UISet
