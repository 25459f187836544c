"""Searches a node's files for marked data. It decompresses them itself, because RocksDB hides deleted values."""

import re
import struct
from collections import defaultdict

from tests.support.polling import wait_for

_CANARY = re.compile(rb"CANARY[0-9a-f]{42}")
_FOOTER_BYTES, _BLOCK_TRAILER_BYTES = 53, 5
_BLOB_HEADER_BYTES, _BLOB_RECORD_BYTES = 30, 32


def new_canary(rng):
    return b"CANARY" + rng.randbytes(21).hex().encode()


def embed(canary, size, rng, *, is_compressible=False):
    """Return about `size` bytes that contain `canary`. If they are compressible, LZ4 also splits the canary."""
    if is_compressible:
        return canary[:30] + b" and " + canary[18:] + b", " + canary + b" " * size
    return rng.randbytes(size // 2) + canary + rng.randbytes(size // 2)


def find_canaries(directory):
    """Return the files below `directory` that have each canary. A running node may change them meanwhile."""
    searched = {}

    def list_files():
        return sorted(path for path in directory.rglob("*") if path.is_file())

    def search():
        found = defaultdict(list)
        try:
            paths = list_files()
            for path in paths:
                version = path, path.stat().st_ino, path.stat().st_mtime_ns
                if version not in searched:
                    searched[version] = set(_CANARY.findall(_read(path)))
                for canary in searched[version]:
                    found[canary].append(str(path.relative_to(directory)))
        except (FileNotFoundError, IndexError, KeyError, struct.error):  # deleted, or still being written
            return None
        return [dict(found)] if paths == list_files() else None

    return wait_for(search, f"a quiet moment in {directory}")[0]


def _read(path):
    data = path.read_bytes()
    if path.suffix == ".sst":
        return data + _decompress_table(data)
    if path.suffix == ".blob":
        return data + _decompress_blob_file(data)
    return data


def _read_varint(data, at):
    value = shift = 0
    while True:
        value |= (data[at] & 127) << shift
        at, shift = at + 1, shift + 7
        if data[at - 1] < 128:
            return value, at


def _decompress_lz4(data):
    size, at = _read_varint(data, 0)
    output = bytearray()

    def read_length(length):
        nonlocal at
        more = 255 if length == 15 else 0
        while more == 255:
            more, at = data[at], at + 1
            length += more
        return length

    while True:
        token, at = data[at], at + 1
        length = read_length(token >> 4)
        output += data[at : at + length]
        at += length
        if len(output) >= size:
            return bytes(output)
        distance, at = int.from_bytes(data[at : at + 2], "little"), at + 2
        length = read_length(token & 15) + 4
        start = len(output) - distance
        output += (output[start : start + length] * (length // distance + 1))[:length]


def _decompress_table(data):
    """Return the compressed data blocks of a table of format 6 with a partitioned index."""

    def read_block(offset, size):
        block = data[offset : offset + size]
        return _decompress_lz4(block) if data[offset + size] else block

    size = int.from_bytes(data[-40:-36], "little")
    meta_index = read_block(len(data) - _FOOTER_BYTES - _BLOCK_TRAILER_BYTES - size, size)
    index = read_block(*dict(_list_handles(meta_index, has_lengths=True))[b"rocksdb.index"])
    blocks = [each for _, part in _list_handles(index) for _, each in _list_handles(read_block(*part))]
    return b"".join(read_block(offset, size) for offset, size in blocks if data[offset + size])


def _list_handles(block, *, has_lengths=False):
    """Yield each key of an index block, with the offset and size of the block that it points to."""
    at, key, end = 0, b"", len(block) - 4 - 4 * int.from_bytes(block[-4:], "little")
    while at < end:
        shared, at = _read_varint(block, at)
        own, at = _read_varint(block, at)
        if has_lengths:
            _, at = _read_varint(block, at)
        key, at = key[:shared] + block[at : at + own], at + own
        offset, at = _read_varint(block, at)
        size, at = _read_varint(block, at)
        yield key, (offset, size)


def _decompress_blob_file(data):
    at, values = _BLOB_HEADER_BYTES, []
    while at < len(data) - _BLOB_RECORD_BYTES:
        key_bytes, size = struct.unpack_from("<QQ", data, at)
        at += _BLOB_RECORD_BYTES + key_bytes + size
        values.append(_decompress_lz4(data[at - size : at]))
    return b"".join(values)
