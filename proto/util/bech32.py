"""Bech32 (BIP 173), the checksummed text encoding of age's keys."""

from __future__ import annotations

from collections.abc import Sequence

_ALPHABET = "qpzry9x8gf2tvdw0s3jn54khce6mua7l"
_GENERATOR = (0x3B6A57B2, 0x26508E6D, 0x1EA119FA, 0x3D4233DD, 0x2A1462B3)
_CHECKSUM_DIGITS = 6


def encode(prefix: str, data: bytes) -> str:
    """Encode `data` in lowercase. `prefix` is the lowercase human-readable part."""
    padding = -8 * len(data) % 5
    digits = _to_digits(int.from_bytes(data) << padding, (8 * len(data) + padding) // 5)
    return f"{prefix}1" + "".join(_ALPHABET[digit] for digit in digits + _checksum(prefix, digits))


def decode(prefix: str, text: str) -> bytes:
    """Decode lowercase text. Raises ValueError if its prefix, padding or checksum is wrong."""
    characters, number = text[len(prefix) + 1 : -_CHECKSUM_DIGITS], 0
    for character in characters:
        number = number << 5 | _ALPHABET.index(character)
    size, padding = divmod(5 * len(characters), 8)
    data = (number >> padding).to_bytes(size)
    if encode(prefix, data) != text:
        raise ValueError("invalid Bech32 string")
    return data


def _to_digits(number: int, count: int) -> list[int]:
    return [number >> 5 * position & 31 for position in reversed(range(count))]


def _checksum(prefix: str, digits: Sequence[int]) -> list[int]:
    high, low = zip(*(divmod(byte, 32) for byte in prefix.encode()), strict=True)
    remainder = 1
    for digit in (*high, 0, *low, *digits, *bytes(_CHECKSUM_DIGITS)):
        overflow, remainder = divmod(remainder << 5 | digit, 1 << 30)
        for bit, term in enumerate(_GENERATOR):
            remainder ^= term * (overflow >> bit & 1)
    return _to_digits(remainder ^ 1, _CHECKSUM_DIGITS)
