"""Decodes the text files that people write, as editors and shells save them."""

from __future__ import annotations

import codecs

#: UTF-32 comes first, because its little-endian mark starts with the mark of UTF-16.
_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32-le"), (codecs.BOM_UTF32_BE, "utf-32-be"), (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"), (codecs.BOM_UTF16_BE, "utf-16-be"),
)  # fmt: skip


class EncodingError(ValueError):
    """A text file has bytes that are invalid in its encoding. The message starts with the line number."""


def detect_encoding(data: bytes, stated: str | None = None) -> str:
    """Return the encoding of a file's contents. A byte order mark takes precedence over the `stated` encoding.

    Legacy encodings are never guessed: almost any bytes are valid in each of them, with different letters.
    """
    found = next((name for mark, name in _BYTE_ORDER_MARKS if data.startswith(mark)), stated)
    if found is None and len(data) > 1 and data[:2].count(0) == 1:  # an ASCII character in UTF-16
        return "utf-16-le" if data[0] else "utf-16-be"
    return found or "utf-8"


def decode_text(data: bytes, stated: str | None = None, errors: str = "strict") -> str:
    """Return a file's text, without byte order marks at its start. Raises EncodingError."""
    encoding = detect_encoding(data, stated)
    try:
        return data.decode(encoding, errors).lstrip("\ufeff")
    except UnicodeDecodeError as error:
        line = len((data[: error.start].decode(encoding, "replace") + ".").splitlines())
        problem = f"line {line}: the byte 0x{data[error.start]:02x} is not valid {encoding.upper()}"
        raise EncodingError(f"{problem}. Save the file as UTF-8") from None
