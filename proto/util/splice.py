"""Writes and finds the fields of a serialized protobuf message without copying their values.

The protobuf library copies a value when it is assigned, and twice more when the message is serialized. A parser
accepts a message's fields in any order, so the value's field can be appended to the other fields instead.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from google.protobuf.message import DecodeError

_LENGTH_DELIMITED = 2  # the wire type of bytes and of nested messages
_VARINT = 0
_FIXED_BYTES = {1: 8, 5: 4}  # by wire type


def field_header(number: int, length: int) -> bytes:
    """Return the bytes that precede a value or serialized message of `length` bytes in field `number`."""
    return _varint(number << 3 | _LENGTH_DELIMITED) + _varint(length)


def field_pieces(number: int, content: Sequence[bytes]) -> list[bytes]:
    """Return the pieces of field `number`, whose value or serialized message is the pieces in `content`."""
    return [field_header(number, sum(map(len, content))), *content]


def scan_fields(message: memoryview) -> Iterator[tuple[int, int | memoryview]]:
    """Yield the number and the value of each top-level field. Raises DecodeError if the message is malformed."""
    offset = 0
    while offset < len(message):
        tag, offset = _read_varint(message, offset)
        number, wire_type = tag >> 3, tag & 7
        if wire_type == _VARINT:
            value, offset = _read_varint(message, offset)
            yield number, value
            continue
        length = _FIXED_BYTES.get(wire_type)
        if wire_type == _LENGTH_DELIMITED:
            length, offset = _read_varint(message, offset)
        if length is None or offset + length > len(message):
            raise DecodeError("a field is truncated, or has an unsupported wire type")
        content = message[offset : offset + length]
        yield number, content if wire_type == _LENGTH_DELIMITED else int.from_bytes(content, "little")
        offset += length


def _read_varint(data: memoryview, offset: int) -> tuple[int, int]:
    """Return the 64-bit varint at `offset`, and the offset after it."""
    value = 0
    for index, byte in enumerate(data[offset : offset + 10]):
        value |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return value % (1 << 64), offset + index + 1
    raise DecodeError("a varint is truncated or too long")


def _varint(value: int) -> bytes:
    encoded = bytearray()
    while value > 0x7F:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)
