"""How a cluster records which restore it has started from.

The request that completes the initial restore has an id that is derived from the restore's source. The catalog of
every release stores the ids of its recent changes, so this record needs no feature level.
"""

from __future__ import annotations

import hashlib

REQUEST_ID_PREFIX = b"restore:"


def derive_request_id(source: str) -> bytes:
    """Return the 16-byte id of the request that completes the restore from `source`."""
    # A node removes the whitespace around the value of a variable, and a command does not.
    return REQUEST_ID_PREFIX + hashlib.sha256(source.strip().encode(errors="surrogateescape")).digest()[:8]
