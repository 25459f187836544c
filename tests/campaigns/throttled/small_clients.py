"""A small writer and a reader, as a program. Each prints a `Call` as JSON four times a second."""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from typing import NamedTuple

import ZODB
from raftstorage.client import ClientStorage

PERIOD_SECONDS = 0.25


class Call(NamedTuple):
    kind: str
    begun: float
    seconds: float
    error: str


def repeat_calls(addresses: str, kind: str) -> None:
    db = ZODB.DB(ClientStorage(addresses, consistency="latest", warm_start=False))
    while True:
        begun, error = time.time(), ""
        try:
            with db.transaction() as connection:
                count = (counter := connection.root()["small"])["count"]
                if kind == "write":
                    counter["count"] = count + 1
        except Exception as failure:
            error = repr(failure)
        os.write(1, json.dumps(Call(kind, begun, time.time() - begun, error)).encode() + b"\n")
        time.sleep(max(0, begun + PERIOD_SECONDS - time.time()))


if __name__ == "__main__":
    threading.Thread(target=repeat_calls, args=[sys.argv[1], "read"], daemon=True).start()
    repeat_calls(sys.argv[1], "write")
