"""Erases a deleted record with the manual's command, beside a writer."""

from __future__ import annotations

import os

from persistent.mapping import PersistentMapping

from tests.campaigns.kubernetes import manual
from tests.campaigns.kubernetes.release import Release

VOTERS = 3


def check_erasure(objects: Release) -> None:
    def count_pods_with(marker: str) -> int:
        search = f"sh -c 'grep -rqs {marker} /data && echo found; true'"
        pods = (f"{objects.fullname}-{number}" for number in range(VOTERS))
        return sum("found" in objects.sh(f"kubectl exec {pod} -- {search}") for pod in pods)

    erased, kept = os.urandom(16).hex(), os.urandom(16).hex()
    with objects.root() as root:
        for name, marker in (("erased", erased), ("kept", kept)):
            root[name] = PersistentMapping(data=os.urandom(4000) + marker.encode() + os.urandom(4000))
    with objects.root() as root:
        del root["erased"]
    objects.raftstorage("pack --days 0 --collect-in 1")
    assert count_pods_with(erased) == VOTERS
    with objects.writer():
        print(objects.sh(manual.span("raftstorage erase --cluster localhost", "packing.md", RELEASE=objects.name)))
    assert (count_pods_with(erased), count_pods_with(kept)) == (0, VOTERS)
