"""Keeps the passwords of a URI, a DSN or a ZConfig file out of messages."""

from __future__ import annotations

import logging
import re
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import unquote

from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.util.encoding import decode_text
from raftstorage.proto.util.presence import is_file

MASK = "***"
#: A larger file is taken for a Data.fs.
MAX_CONFIG_BYTES = 1 << 20
_KEY = r"(?:password|passwd|secret)[\w-]*"
#: Each pattern has two groups: the text before a password, and the password.
_IN_URI = re.compile(r"([:/]/[^:/\s]*:)((?:(?!://).)+)(?=@)")  # also if "://" is mistyped
_IN_DSN = re.compile(rf"""({_KEY}\s*(?:=|%3D)\s*)('(?:\\.|[^'\n])*'|(?:(?![\s&]+\w+\s*=).)+)""", re.IGNORECASE)
_IN_SECTION = re.compile(rf"^(\s*(?:%define\s+)?[\w-]*{_KEY}[ \t]+)(.+)", re.IGNORECASE | re.MULTILINE)
_INCLUDE = re.compile(r"^\s*%include\s+(.*\S)", re.MULTILINE)


def mask_location(text: str) -> str:
    """Replace the passwords in the URIs and DSNs of a text."""
    return _IN_DSN.sub(rf"\1{MASK}", _IN_URI.sub(rf"\1{MASK}", text))


def mask_error(message: str, location: str) -> str:
    """Replace the passwords in a library's message about the storage at `location`.

    A parser that rejects a password may quote any part of it, without the key.
    """
    path = Path(re.sub(r"^zconfig://([^?#]*).*", r"\1", location))
    settings = "\n".join([location, *_read_configuration(path, set())])
    found = [each.strip() for pattern in (_IN_URI, _IN_DSN, _IN_SECTION) for _, each in pattern.findall(settings)]
    parts = {part for each in found for part in (each, *re.findall(r"\w{3,}", f"{each} {unquote(each)}")) if part}
    message = mask_location(message)
    for part in sorted(parts, key=len, reverse=True):
        message = re.sub(rf"(?<!\w){re.escape(part)}(?!\w)", MASK, message, flags=re.IGNORECASE)
    return message


def _read_configuration(path: Path, seen: set[Path]) -> Iterator[str]:
    """Yield the text of a ZConfig file and of the files that it includes, or nothing for another location."""
    with suppress(OSError, ValueError):
        if is_file(path) and path.resolve() not in seen and path.stat().st_size <= MAX_CONFIG_BYTES:
            seen.add(path.resolve())
            yield (text := decode_text(path.read_bytes()))
            for name in _INCLUDE.findall(text):
                yield from _read_configuration(path.parent / name, seen)


@contextmanager
def hide_passwords(location: str) -> Iterator[None]:
    """Mask what libraries raise or log about the storage at `location`. A CommandError is already masked."""

    class Formatter(logging.Formatter):
        def format(self, record: logging.LogRecord) -> str:
            return mask_error(super().format(record), location)

    handler = logging.lastResort or logging.NullHandler()  # the commands configure no other handler
    previous, handler.formatter = handler.formatter, Formatter()
    try:
        yield
    except CommandError:
        raise
    except Exception as error:
        if mask_error(text := "".join(traceback.format_exception(error)), location) == text:
            raise
        message = mask_error(f"{type(error).__name__}: {error}".strip(), location)
        raise CommandError(message, 2 if isinstance(error, ValueError) else 1) from None
    finally:
        handler.formatter = previous
