"""A client program for `test_helm_namespaces.py` that knows only the names of the chart's services.

    python -m tests.e2e.helm.service_client WRITE READ

It commits through WRITE. For each number on standard input, it waits for that many commits, and prints the longest
gap in seconds between commits since the previous number. The number 0 stops the commits. At the end of the input,
it verifies the data through READ.
"""

from __future__ import annotations

import random
import sys
import time

from raftstorage.ops.drills.checker import longest_gap

from tests.campaigns.nemesis.clients import Workload


def main(write: str, read: str) -> None:
    with Workload(write, 1, random.Random(), pause=0.05, patient=True) as workload:
        last_request_at = time.monotonic()
        while count := int(input()):
            workload.more(count)
            now = time.monotonic()
            print(longest_gap(workload.acknowledged, last_request_at, now), flush=True)
            last_request_at = now
        workload.stop()
    print("stopped", flush=True)
    sys.stdin.read()
    workload.check(read)


if __name__ == "__main__":
    main(*sys.argv[1:])
