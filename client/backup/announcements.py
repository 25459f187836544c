"""The manifest's record of the blob files that a prune may still delete.

A blob is named by its content, so a run can save a blob again under a name that a prune is about to delete. That
deletion can be delayed for any time, by a stalled machine or in the network. The rule that makes this harmless:

- A prune announces each file in a manifest before it deletes the file, and withdraws the announcement only when no
  request to delete the file can still arrive.
- A run that publishes a segment with an announced blob first saves a spare copy under another name.

Nobody can know that an interrupted prune will never continue, so its announcement stays forever. To bound the
manifest's size, an announcement holds only a short hash of each name. A collision costs a needless spare copy.
"""

from __future__ import annotations

import base64
import zlib
from collections.abc import Iterable, Mapping

#: An announcement is a bitmap of this size, with one bit for each hash.
BITMAP_BYTES = 8192
#: The most announcements that can still be withdrawn. Older ones are merged into the permanent announcement.
MAX_OPEN_ANNOUNCEMENTS = 4
_PERMANENT = "permanent"
_EMPTY = bytes(BITMAP_BYTES)

#: The bitmap of each announcement by its id, oldest first.
Announcements = Mapping[str, bytes]


def is_announced(announcements: Announcements, name: str) -> bool:
    """Return whether a prune may still delete the file `name`."""
    byte, bit = divmod(_hash_name(name), 8)
    return any(bitmap[byte] >> bit & 1 for bitmap in announcements.values())


def announce(announcements: Announcements, id_: str, names: Iterable[str]) -> Announcements:
    """Return the announcements with a new one, `id_`, for the files `names`."""
    result = {**announcements, id_: _create_bitmap(names)}
    for oldest in [each for each in result if each != _PERMANENT][:-MAX_OPEN_ANNOUNCEMENTS]:
        _make_permanent(result, result.pop(oldest))
    return result


def withdraw(announcements: Announcements, id_: str, unconfirmed: Iterable[str]) -> Announcements:
    """Return the announcements without `id_`. The files `unconfirmed` stay announced forever."""
    result = {each: bitmap for each, bitmap in announcements.items() if each != id_}
    _make_permanent(result, _create_bitmap(unconfirmed))
    return result


def _make_permanent(announcements: dict[str, bytes], bitmap: bytes) -> None:
    if bitmap != _EMPTY:
        announcements[_PERMANENT] = bytes(map(int.__or__, announcements.get(_PERMANENT, _EMPTY), bitmap))


def _create_bitmap(names: Iterable[str]) -> bytes:
    return sum(1 << bit for bit in set(map(_hash_name, names))).to_bytes(BITMAP_BYTES, "little")


def _hash_name(name: str) -> int:
    return zlib.crc32(name.encode()) % (8 * BITMAP_BYTES)


def encode_bitmap(bitmap: bytes) -> str:
    return base64.b64encode(zlib.compress(bitmap)).decode()


def decode_bitmap(text: str) -> bytes:
    """Reverse `encode_bitmap`. Raises ValueError if the text is malformed."""
    try:
        bitmap = zlib.decompressobj().decompress(base64.b64decode(text), BITMAP_BYTES + 1)
    except zlib.error as error:
        raise ValueError(str(error)) from None
    if len(bitmap) != BITMAP_BYTES:
        raise ValueError(f"a bitmap has {len(bitmap)} bytes")
    return bitmap
