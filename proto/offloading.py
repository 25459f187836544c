"""The names of the objects in a blob store, and the limits of the offloader's requests.

    OWNER-N.json                    the timeline id of the cluster that owns the store; the highest N counts
    epochs/N                        the token of epoch N, created only if absent
    blobs/FOLDER/EPOCH/OID-SERIAL   the bytes of a blob; FOLDER identifies its database
    sweeps/EPOCH                    the keys of the objects that the sweep in this epoch found unused
    HALT                            a veto on offloading and deleting, with its reason

Numbers have a fixed width, so that names sort like the numbers.
"""

from __future__ import annotations

import re
from typing import NamedTuple

BLOBS_PREFIX, EPOCHS_PREFIX, SWEEPS_PREFIX = "blobs/", "epochs/", "sweeps/"
OWNER_PREFIX, HALT_KEY = "OWNER-", "HALT"
#: The folder of the default database. The folder of a named database is its id.
DEFAULT_FOLDER = "default"
#: Epochs are below this limit, so that they fit into the width of a name.
EPOCH_LIMIT = 10**12
TOKEN_BYTES = 16
#: Limits on the blobs in a MarkOffloaded, the keys in a FindUnused or a page of ListOffloaded, and the characters
#: of a location or a problem.
MAX_MARKED_BLOBS, MAX_PAGE_KEYS, MAX_TEXT_CHARS = 200, 1000, 1000

_BLOB_KEY = re.compile(r"blobs/(default|[0-9a-f]{32})/([0-9]{12})/([0-9a-f]{16})-([0-9a-f]{16})")


class BlobKey(NamedTuple):
    """The parts of a blob's object key. `str` returns the key."""

    folder: str
    epoch: int
    oid: bytes
    serial: bytes

    def __str__(self) -> str:
        return f"{BLOBS_PREFIX}{self.folder}/{self.epoch:012}/{self.oid.hex()}-{self.serial.hex()}"


def parse_blob_key(key: str) -> BlobKey | None:
    """Return the parts of an object key, or None if no offloader could have written an object with that key."""
    found = _BLOB_KEY.fullmatch(key)
    if found is None:
        return None
    return BlobKey(found[1], int(found[2]), bytes.fromhex(found[3]), bytes.fromhex(found[4]))


def owner_key(generation: int) -> str:
    return f"{OWNER_PREFIX}{generation:012}.json"


def epoch_key(epoch: int) -> str:
    return f"{EPOCHS_PREFIX}{epoch:012}"


def sweep_key(epoch: int) -> str:
    return f"{SWEEPS_PREFIX}{epoch:012}"


def parse_number(key: str, prefix: str, suffix: str = "") -> int | None:
    """Return the number in the key of an owner, epoch or sweep, or None if `key` has another form."""
    found = re.fullmatch(f"{re.escape(prefix)}([0-9]{{12}}){re.escape(suffix)}", key)
    return None if found is None else int(found[1])


def encode_token(token: bytes) -> bytes:
    """Return the content of an epoch's object."""
    return token.hex().encode() + b"\n"
