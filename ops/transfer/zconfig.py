"""Loads ZConfig files as editors save them: in UTF-8 or UTF-16, with or without a byte-order mark."""

from __future__ import annotations

import re
from io import StringIO
from json import detect_encoding
from pathlib import Path
from typing import Any
from urllib.request import url2pathname

from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.util.encoding import EncodingError, decode_text
from ZConfig.loader import ConfigLoader

_GZIP_MAGIC = b"\x1f\x8b"
_BINARY_BYTES = re.compile(rb"[\0-\x08]")


def load_configuration(schema: Any, path: Path) -> Any:
    """Load a ZConfig file.

    Raises ZConfig.ConfigurationError if the configuration is invalid, and CommandError if the file is binary or in
    a legacy encoding.
    """
    return _Loader(schema).loadURL(str(path.absolute()))[0]


class _Loader(ConfigLoader):  # type: ignore[misc]
    """A loader that detects the encoding of each file, including files pulled in by %include."""

    def openResource(self, url: Any) -> Any:  # noqa: N802
        scheme, _, url_path = str(url).partition("://")
        if scheme.lower() != "file":
            return super().openResource(url)
        path = Path(url2pathname(url_path))
        return self.createResource(StringIO(_decode(path.read_bytes(), path), newline=None), url)


def _decode(data: bytes, path: Path) -> str:
    try:
        return decode_text(data)
    except EncodingError as error:
        if data.startswith(_GZIP_MAGIC):
            raise CommandError(f"{path} is compressed: decompress it with gunzip first", 2) from None
        if not detect_encoding(data).startswith("utf-8") or _BINARY_BYTES.search(data):
            raise CommandError(f"{path} is neither a Data.fs nor a configuration file", 2) from None
        raise CommandError(f"{path}: {error}", 2) from None
