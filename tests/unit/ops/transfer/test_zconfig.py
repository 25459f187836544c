"""Tests of loading ZConfig files in various encodings, and of rejecting other files."""

from __future__ import annotations

import codecs
import gzip
import sys
from pathlib import Path

import pytest
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer.opening import open_source, open_target
from ZODB.FileStorage import FileStorage

TEXT = "# Straße\r\n<filestorage>\r\n  path {place}/Zoë.fs\r\n</filestorage>\r\n"


@pytest.mark.parametrize(
    ("mark", "encoding"),
    [
        (b"", "utf-8"),
        (codecs.BOM_UTF8, "utf-8"),
        (codecs.BOM_UTF16_LE, "utf-16-le"),
        (codecs.BOM_UTF16_BE, "utf-16-be"),
        (b"", "utf-16-le"),
        (b"", "utf-16-be"),
    ],
)
def test_every_unicode_encoding_is_read(tmp_path: Path, mark: bytes, encoding: str) -> None:
    """This also applies to included files."""
    FileStorage(str(tmp_path / "Zoë.fs")).close()
    (tmp_path / "inner.conf").write_bytes(mark + TEXT.format(place=tmp_path).encode(encoding))
    outer = tmp_path / "outer.conf"
    outer.write_bytes(mark + "%include inner.conf\n".encode(encoding))
    with open_source(str(outer)) as source:
        assert source.storage.getName() == f"{tmp_path}/Zoë.fs"


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (
            TEXT.encode("latin-1"),
            r"0xdf.*UTF-8",
        ),
        (TEXT.replace("ß", "ss").encode("cp1252"), r"0xeb"),
        (b"FS21" + bytes(40), r"written by Python 2.* convert it first.*zodbupdate .*--convert-py3"),
        (gzip.compress(b"FS30" + bytes(100), mtime=0), "is compressed: decompress it with gunzip first"),
        (b"\x89PNG\r\n\x1a\n\0\0", "neither a Data.fs nor a configuration file"),
        (codecs.BOM_UTF16_LE + b"odd", "neither a Data.fs nor a configuration file"),
        (b"<zeo>\n  address 8100\n</zeo>\n", "it configures a ZEO server"),
        (b"path = here\n", "neither a Data.fs nor a configuration file"),
    ],
)
def test_unreadable_files_get_a_specific_error(tmp_path: Path, content: bytes, reason: str) -> None:
    path = tmp_path / "file"
    path.write_bytes(content)
    with pytest.raises(CommandError, match=reason):
        open_source(str(path))
    with pytest.raises(CommandError, match=reason):
        open_target(str(path))
    assert path.read_bytes() == content


def test_a_zeo_client_without_zeo_names_the_extra(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("ZEO", "ZEO.ClientStorage"):
        monkeypatch.setitem(sys.modules, module, None)
    (tmp_path / "zeo.conf").write_text(f"<zeoclient>\n  server {tmp_path}/socket\n</zeoclient>\n")
    with pytest.raises(CommandError, match=r"zeo\.conf requires the zeo extra"):
        open_source(str(tmp_path / "zeo.conf"))
