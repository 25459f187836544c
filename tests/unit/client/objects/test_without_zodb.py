"""An embedded database works in an installation without ZODB, and ZODB can open the data that it wrote."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
import ZODB
from raftstorage.client import ClientStorage
from ZODB.broken import Broken

from tests.support.manual import read_blocks

pytestmark = pytest.mark.integration


#: Modules that the test makes unavailable: everything that `raftstorage[zodb]` installs, and BTrees.
ABSENT = ("ZODB", "ZEO", "BTrees", "ZConfig", "zc", "zodbpickle", "zodburi", "relstorage")

SCRIPT = f"""
import sys
for name in {ABSENT!r}:
    sys.modules[name] = None  # an import of these now fails
from persistent import Persistent

# the manual's example
from raftstorage.client import Blob, ConflictError, POSKeyError

class Car(Persistent):
    def __init__(self, name):
        self.name = name

class Part:
    def __init__(self, size):
        self.size = size

class Counter(Persistent):
    count = 0
    def _p_resolveConflict(self, old, theirs, mine):
        return {{"count": theirs["count"] + mine["count"] - old.get("count", 0)}}

db = raftstorage.client.open(sys.argv[1], blob_dir=sys.argv[2])
with db.transaction() as connection:
    connection.root["blob"] = Blob(b"some")
    connection.root["car"] = Car("one")
    connection.root["holder"] = holder = Car("holder")
    holder.part, holder.next = Part(5), connection.root["car"]
    connection.root["counter"] = Counter()
    connection.root["alone"] = Car("alone")
    connection.root["alone"].part = Part(6)
with db.transaction() as connection:
    connection.root["car"].name += "!"
    with connection.root["blob"].open("a") as file:
        file.write(b" data")
    connection.transaction_manager.savepoint()
with db.transaction() as connection, connection.root["blob"].open() as file:
    assert file.read() == b"some data"

def count(connection):
    connection.root["counter"].count += 1
    if connection.root["counter"].count == 1:
        with db.transaction() as other:
            other.root["counter"].count += 1
db.run(count)
with db.transaction() as connection:
    assert connection.root["counter"].count == 2, connection.root["counter"].count
    try:
        connection.get(b"x" * 8)
    except POSKeyError as error:
        assert isinstance(error, KeyError)
def clash(connection):
    with db.transaction() as other:
        other.root["car"].name = "theirs"
    connection.root["car"].name = "mine"
try:
    db.run(clash, tries=1)
except ConflictError as error:
    assert "__main__.Car" in str(error), error
else:
    raise AssertionError("no conflict")
assert len(db.undo_log()) == 6, db.undo_log()
db.undo(db.undo_log()[0].tid)
db.pack()
db.close()

del Part, Counter  # their records are written back by who does not know the class
db = raftstorage.client.open(sys.argv[1])
with db.transaction() as connection:
    assert repr(connection.root["holder"].part) == "<broken __main__.Part instance>"
    for broken, name in (connection.root["holder"].part, "Part"), (connection.root["counter"], "Counter"):
        for use in (lambda: broken.count, lambda: setattr(broken, "count", 1)):
            try:
                use()
            except (AttributeError, TypeError) as error:
                assert f"the class __main__.{{name}} cannot be imported" in str(error), error
            else:
                raise AssertionError(name)
    connection.root["holder"].name = "changed"
    connection.root["alone"].name = "changed"
db.close()
"""


def test_works_without_zodb_and_zodb_reads_the_result(db_address: str, tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    module, example = read_blocks("guide/objects.md", language="python")[:2]
    (tmp_path / "cars.py").write_text(module)
    script.write_text(SCRIPT.replace("# the manual's example\n", example))
    done = subprocess.run(
        [sys.executable, "-W", "ignore", str(script), db_address, str(tmp_path / "blobs")],
        capture_output=True,
        text=True,
        timeout=120,
        cwd=tmp_path,
    )
    assert done.returncode == 0, done.stderr
    db = ZODB.DB(ClientStorage(db_address, blob_dir=tmp_path / "blobs"))
    with db.transaction() as connection:
        with connection.root()["blob"].open() as file:
            assert file.read() == b"some data"
        holder = connection.root()["holder"]
        assert isinstance(holder, Broken)
        part = holder.__Broken_state__["part"]
        assert (type(part).__module__, type(part).__name__) == ("__main__", "Part")
        assert part.__Broken_state__ == {"size": 5}
        data = [record.data for each in db.storage.iterator() for record in each if record.data]
        assert any(b"cZODB.blob\nBlob\n" in record for record in data)
        assert [record for record in data if b"raftstorage" in record] == []
    db.close()


CONFLICT = """
import sys
sys.modules["ZODB"] = None
from BTrees.OOBTree import OOBTree
from raftstorage.client import ConflictError, open

db = open(sys.argv[1])
with db.transaction() as connection:
    connection.root["tree"] = OOBTree()
def clash(connection):
    with db.transaction() as other:
        other.root["tree"]["key"] = "theirs"
    connection.root["tree"]["key"] = "mine"
try:
    db.run(clash, tries=1)
except ConflictError:
    print("a conflict")
db.close()
"""


def test_btree_conflict_is_not_logged_as_a_resolution_failure(db_address: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", CONFLICT, db_address], capture_output=True, text=True, timeout=120
    )
    assert (done.stdout, done.stderr) == ("a conflict\n", "")
