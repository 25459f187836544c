"""`call_probe` for a node, whose counts must be those of consecutive commits on a machine of any speed.

A leader announces a commit with the next entry, and a follower applies several entries in one batch. Each waits
only briefly, so both delays are stretched. A slow machine's commits would otherwise never share this work.
"""

from __future__ import annotations

from raftstorage.node.replica import apply_batching, driver

from tests.bench import call_probe

STRETCH = 15

found = call_probe.found


def begin() -> None:
    driver.COMMIT_BROADCAST_DELAY_SECONDS *= STRETCH
    apply_batching.BATCH_SECONDS *= STRETCH
    call_probe.begin()
