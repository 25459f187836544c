"""The range of object ids, and how far a database skips ahead when it may have forgotten ids that it issued."""

from __future__ import annotations

import hashlib

#: The oids of a named database are below this limit.
NAMED_OID_LIMIT = 1 << 48
#: Start of the upper half of the oid and tid ranges. An oid in this half must have been allocated by the cluster,
#: and a client may not supply a tid in it. Otherwise a client could exhaust a range by using its highest value.
RESERVED_RANGE_START = 1 << 63
#: The longest skip. The shortest skip is SKIP_SPREAD times shorter.
MAX_SKIPPED_OIDS = 1 << 38
SKIP_SPREAD = 64
#: A skip uses at most this fraction of the remaining oids, so that skips alone never exhaust them.
MAX_SKIP_DIVISOR = 256


def skip_oids(next_oid: int, seed: bytes) -> int:
    """Return the next oid for a database that may have issued unknown oids from `next_oid` on.

    The distance depends on the random `seed`, so that two restores of one backup use different ranges. A database
    whose oids fit into a named database stays within that limit. Replicas apply this function, so its results must
    never change.
    """
    limit = NAMED_OID_LIMIT if next_oid <= NAMED_OID_LIMIT else RESERVED_RANGE_START
    longest = min(MAX_SKIPPED_OIDS, max(0, limit - next_oid) // MAX_SKIP_DIVISOR)
    shortest = longest // SKIP_SPREAD
    return next_oid + shortest + int.from_bytes(hashlib.sha256(seed).digest()) % (longest - shortest + 1)
