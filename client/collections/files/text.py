"""Opens and decodes text files."""

from __future__ import annotations

import codecs
import io
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import SpooledTemporaryFile
from typing import IO, Any

from ..errors import InvalidFile

#: A path, or an open file in text or binary mode.
File = str | os.PathLike[str] | IO[str] | IO[bytes]

#: UTF-32 comes first, because its little-endian mark starts with the mark of UTF-16.
_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32"), (codecs.BOM_UTF32_BE, "utf-32"), (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16"), (codecs.BOM_UTF16_BE, "utf-16"),
)  # fmt: skip
_WORKBOOK_SIGNATURES = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
#: Output is collected in memory up to this size, and in a temporary file beyond it.
MAX_SPOOLED_BYTES = 1 << 20
_COPY_CHARACTERS = 1 << 16


def read_text(file: File, encoding: str | None) -> str:
    """Return the contents of a file. A byte order mark takes precedence over `encoding`."""
    try:
        data = Path(file).read_bytes() if isinstance(file, str | os.PathLike) else file.read()
    except UnicodeDecodeError as error:
        raise InvalidFile(
            f"the file was opened in text mode with the wrong encoding ({error}). Pass its path instead, or open "
            "it with its encoding"
        ) from None
    text = data if isinstance(data, str) else _decode(data, encoding)
    return text.lstrip("\ufeff").removesuffix("\x1a")  # DOS programs end a file with Ctrl-Z.


def _decode(data: bytes, encoding: str | None) -> str:
    if data.startswith(_WORKBOOK_SIGNATURES):
        raise InvalidFile("the file is a workbook or an archive, not text: save the sheet as CSV")
    encoding = next((name for mark, name in _BYTE_ORDER_MARKS if data.startswith(mark)), encoding)
    if encoding is None and len(data) > 1 and data[:2].count(0) == 1:  # UTF-16 without a mark
        encoding = "utf-16-le" if data[0] else "utf-16-be"
    try:
        return data.decode(encoding or "utf-8")
    except UnicodeDecodeError as error:
        # Almost any bytes are valid in every legacy encoding, so a guess could silently produce wrong letters.
        line = len((data[: error.start].decode(encoding or "utf-8", "replace") + ".").splitlines())
        raise InvalidFile(
            f"line {line}: the byte 0x{data[error.start]:02x} is not valid {encoding or 'UTF-8'}. Save the file "
            'as UTF-8, or pass its encoding, such as encoding="cp1252" for Excel in Western countries'
        ) from None


def needs_byte_order_mark(file: File) -> bool:
    """Return whether the file will be plain UTF-8. Other encodings add their own mark, or cannot encode it."""
    return codecs.lookup(getattr(file, "encoding", None) or "utf-8").name == "utf-8"


@contextmanager
def write_text(file: File) -> Iterator[IO[str]]:
    """Collect text, and write it to `file` only if the block succeeds.

    The encoding is UTF-8, unless `file` is open in text mode with another encoding.
    """
    with SpooledTemporaryFile(MAX_SPOOLED_BYTES, "w+", encoding="utf-8", newline="") as spool:
        yield spool
        spool.seek(0)
        chunks = iter(lambda: spool.read(_COPY_CHARACTERS), "")
        if isinstance(file, str | os.PathLike):
            with Path(file).open("w", encoding="utf-8", newline="") as opened:
                opened.writelines(chunks)
            return
        target: Any = file
        is_binary = isinstance(file, io.RawIOBase | io.BufferedIOBase) or "b" in str(getattr(file, "mode", ""))
        for chunk in chunks:
            target.write(chunk.encode() if is_binary else chunk)
