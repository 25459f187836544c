"""BTrees 6.5: the merge of a bucket compares values with `<` and `==`.

Changes of different keys therefore conflict if the bucket has a dict value, and a change to an equal value of
another type is lost. Needs only BTrees. Prints what it saw, and exits with status 1 while either fault exists.
"""

import sys

from BTrees.IOBTree import IOBucket


def merge(old, theirs, ours):
    try:
        return IOBucket()._p_resolveConflict((old,), (theirs,), (ours,))[0]
    except Exception as error:
        return error


with_dict = merge((1, {}), (1, {}, 2, "theirs"), (1, {}, 3, "ours"))
with_equal_value = merge((1, 1), (1, True), (1, 1, 3, "ours"))
print(f"two inserts beside a dict: {with_dict!r}; a change from 1 to True, and an insert: {with_equal_value!r}")
sys.exit(with_dict != (1, {}, 2, "theirs", 3, "ours") or repr(with_equal_value) != "(1, True, 3, 'ours')")
