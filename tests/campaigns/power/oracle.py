"""What is committed, and the check that it is still there.

The contents of a commit follow from its number and its workload. The *ledger* is a file that no cut touches, with
a line for each acknowledged commit. The check relies on these two, and on none of the product's checksums.
"""

import random
from pathlib import Path
from typing import NamedTuple

from BTrees.IOBTree import IOBTree
from persistent.mapping import PersistentMapping
from ZODB.blob import Blob
from ZODB.POSException import POSKeyError

KIB, MIB = 1 << 10, 1 << 20
#: For each workload, the largest sizes of a commit's records and of its blobs.
WORKLOADS = {
    "small": ([300] * 2, []),
    "records": ([100 * KIB] * 8, []),
    "large": ([400 * KIB] * 24, [3 * MIB, 40 * KIB]),
    "icon": ([300], [2 * KIB]),
    "blobs": ([2 * KIB] * 2, [2 * KIB, 200 * KIB]),
    "linked": ([30 * KIB] * 2, [2 * MIB, 200 * KIB]),  # nodes store large blobs as hard links
    "many": ([300], [2 * KIB] * 34 + [100 * KIB]),
}


class Loss(Exception):
    """Something that was acknowledged, or reported as written, is missing or has changed."""


class Commit(NamedTuple):
    number: int
    tid: bytes
    workload: str

    def format_line(self):
        return f"{self.number} {self.tid.hex()} {self.workload}\n"


def read_ledger(path):
    rows = map(str.split, path.read_text().splitlines())
    return [Commit(int(number), bytes.fromhex(tid), workload) for number, tid, workload in rows]


def _generate_contents(number, workload):
    generator = random.Random(number)
    return [
        [generator.randbytes(generator.randint(top // 4, top)) for top in tops] for tops in WORKLOADS[workload]
    ]


def _build_item(number, workload):
    records, blobs = _generate_contents(number, workload)
    records = [PersistentMapping(data=each) for each in records]
    return PersistentMapping(workload=workload, records=records, blobs=[Blob(each) for each in blobs])


def commit_next(connections, workload):
    """Commit the next item to each database, in one transaction.

    The commit also replaces an object, which leaves garbage for packs and prunes.
    """
    with connections[0].transaction_manager:
        for connection in connections:
            root = connection.root()
            number = root["count"] = root.get("count", 0) + 1
            item = root.setdefault("items", IOBTree())[number] = _build_item(number, workload)
            root["latest"] = _build_item(number, "blobs" if workload == "blobs" else "small")
    return Commit(number, item._p_serial, workload)


def _list_contents(root):
    """Return the objects that have the items' records and blobs."""
    return [each for item in root["items"].values() for each in (*item["records"], *item["blobs"])]


def overwrite_contents(connection):
    """Empty every record and blob of the items in one commit, and return its tid."""
    with connection.transaction_manager:
        for each in _list_contents(connection.root()):
            if isinstance(each, Blob):
                each.open("w").close()
            else:
                each["data"] = b""
    return connection.db().lastTransaction()


def _require_contents(item, number, workload):
    try:
        found = (
            [each["data"] for each in item["records"]],
            [Path(b.committed()).read_bytes() for b in item["blobs"]],
        )
    except POSKeyError as error:
        raise Loss(f"commit {number} has lost a record or a blob: {error}") from error
    if list(found) != _generate_contents(number, workload):
        raise Loss(f"commit {number} has wrong contents")


def check_commits(root, acknowledged, *, is_exact=False):
    """Raise Loss unless each acknowledged commit is there under its tid, and every commit is whole.

    With `is_exact`, the database must have no later commit.
    """
    items, count = root.get("items", {}), root.get("count", 0)
    lost = []
    for commit in acknowledged:
        item = items.get(commit.number)
        if item is None or (item["workload"], item._p_serial) != (commit.workload, commit.tid):
            lost.append(commit.number)
    if lost:
        raise Loss(f"{len(lost)} of {len(acknowledged)} acknowledged commits are lost, from number {lost[0]}")
    expected = acknowledged[-1].number if is_exact else count
    if count != expected or list(items) != list(range(1, count + 1)):
        raise Loss(f"the database has {len(items)} items and counts {count}, but should have {expected}")
    for number, item in items.items():
        _require_contents(item, number, item["workload"])
    if count:
        _require_contents(root["latest"], count, root["latest"]["workload"])


def check_joint_commits(roots, acknowledged):
    """Like `check_commits` for each database. A commit that was not acknowledged must be in all or none."""
    for root in roots:
        check_commits(root, acknowledged)
    if len(set(counts := [root.get("count", 0) for root in roots])) > 1:
        raise Loss(f"a joint commit has reached only some databases, which count {counts}")


def check_reversal(root, acknowledged, overwritten_at):
    """Return whether `overwrite_contents` was reversed. Raises Loss if it is lost, or only partly reversed."""
    contents = _list_contents(root)
    for each in contents:
        each._p_activate()
    tids = {each._p_serial for each in contents}
    # A repeated restore may write some of the objects again, so the later tids can differ.
    if tids != {overwritten_at} and min(tids) <= overwritten_at:
        raise Loss(f"the commit {overwritten_at.hex()} is lost or partly reversed: {sorted(map(bytes.hex, tids))}")
    if is_reversed := tids != {overwritten_at}:
        check_commits(root, acknowledged, is_exact=True)
    return is_reversed
