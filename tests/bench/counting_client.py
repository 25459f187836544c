"""A client that counts its own Python calls: `python -m tests.bench.counting_client KIND LOCATION COUNT ROUNDS`.

KIND is raftstorage, zeo or file. The client reads commands from standard input, and responds to each with a line
of JSON that has its calls so far. "commit" commits one object COUNT times. "load" reads COUNT uncached objects,
up to ROUNDS times. "idle" waits as long as the previous command took.
"""

from __future__ import annotations

import json
import sys
import time
from itertools import islice
from typing import Any

from tests.bench.call_probe import begin, found

begin()

import ZODB  # noqa: E402
from persistent.mapping import PersistentMapping  # noqa: E402


def storage(kind: str, location: str) -> Any:
    if kind == "zeo":
        from ZEO.ClientStorage import ClientStorage as ZeoStorage

        host, _, port = location.rpartition(":")
        return ZeoStorage((host, int(port)))
    if kind == "file":
        from ZODB.FileStorage import FileStorage

        return FileStorage(location)
    from raftstorage.client import ClientStorage

    return ClientStorage(location, read_ahead=0)  # measure single loads


def main(kind: str, location: str, count: int, rounds: int) -> None:
    db = ZODB.DB(storage(kind, location))
    with db.transaction() as connection:
        root = connection.root()
        if "objects" not in root:
            root["objects"] = [PersistentMapping(number=number) for number in range(count * rounds)]
            root["one"] = PersistentMapping(number=0)
    connection = db.open()
    one = connection.root()["one"]
    uncached = iter(connection.root()["objects"])
    elapsed = 0.0
    for line in sys.stdin:
        operation, started = line.strip(), time.monotonic()
        if operation == "commit":
            for number in range(count):
                one["number"] = number
                connection.transaction_manager.commit()
        elif operation == "load":
            for each in islice(uncached, count):
                each._p_activate()
        else:
            time.sleep(elapsed)
        elapsed = time.monotonic() - started
        print(json.dumps(found()), flush=True)
    db.close()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
