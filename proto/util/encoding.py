"""Decodes the text files that people write, as editors and shells save them."""

from __future__ import annotations

from json import detect_encoding

#: What `detect_encoding` returns for a byte order mark, which is better evidence than a stated encoding.
_MARKED_ENCODINGS = ("utf-8-sig", "utf-16", "utf-32")


class EncodingError(ValueError):
    """A text file has bytes that are invalid in its encoding."""


def decode_text(data: bytes, stated: str | None = None, errors: str = "strict") -> str:
    """Return a file's text, without byte order marks at its start. Raises EncodingError.

    Legacy encodings are never guessed: almost any bytes are valid in each of them, with different letters.
    """
    encoding: str = detect_encoding(data)
    if stated and encoding not in _MARKED_ENCODINGS:
        encoding = stated
    try:
        return data.decode(encoding, errors).lstrip("\ufeff")
    except UnicodeDecodeError as error:
        raise EncodingError(f"{error}. Save the file as UTF-8") from None
