"""Opens the storage that a URI or a ZConfig file names, unless opening it would delete data."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from io import StringIO
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.addresses import URI_SCHEMES
from raftstorage.proto.util.extras import missing_extra_message
from ZODB.blob import BLOB_SUFFIX
from ZODB.FileStorage import packed_version
from ZODB.POSException import POSKeyError
from ZODB.utils import tid_repr

from .blob_directory import is_claimed_by, list_blob_names, require_empty
from .datafs_reader import DataFile, NotADataFile

_SCHEMA = """
<schema>
  <import package="ZODB"/>
  <multisection type="ZODB.storage" attribute="storages" />
  <multisection type="ZODB.database" attribute="databases" />
</schema>
"""


def open_storage(text: str, wait_timeout: float | None, before_erase: Callable[[Path], None]) -> Any:
    """Open the storage that a URI or a ZConfig file names.

    `before_erase` is called with the path of each Data.fs whose data the setting `create` is about to erase.
    """
    if not is_uri(text):
        return _open_config(Path(text), before_erase)
    if wait_timeout is not None and text.startswith(URI_SCHEMES):
        location, _, query = text.partition("?")
        if "wait_timeout" not in dict(parse_qsl(query)):
            text = f"{location}?{query}{'&' if query else ''}wait_timeout={wait_timeout}"
    return _open_uri(text, before_erase)


def is_uri(text: str) -> bool:
    return "://" in text or text.startswith("demo:(")


def _open_uri(text: str, before_erase: Callable[[Path], None]) -> Any:
    try:
        import zodburi
        from zodburi.datatypes import convert_int
    except ImportError:
        raise CommandError(missing_extra_message(f"opening {text}", "zeo"), 2) from None
    try:
        factory = zodburi.resolve_uri(text)[0]
        for uri in re.findall(r"\(([^()]*)\)", text) if text.startswith("demo:(") else [text]:
            if uri.startswith("zconfig://"):  # its factory is a method of the section
                _protect_files(getattr(zodburi.resolve_uri(uri)[0], "__self__", None), before_erase)
            elif uri.startswith("file://"):
                path, _, query = uri.removeprefix("file://").partition("?")
                if convert_int(dict(parse_qsl(query)).get("create", "0")) and _has_data(Path(path)):
                    before_erase(Path(path))
        return factory()
    except (KeyError, ValueError) as error:
        if isinstance(error, POSKeyError):
            raise
        raise CommandError(f"{text}: {error.args[0] if error.args else error}", 2) from None


_ZEO_SERVER_SECTION = re.compile(rb"^\s*<zeo[\s>]", re.MULTILINE | re.IGNORECASE)


def _open_config(path: Path, before_erase: Callable[[Path], None]) -> Any:
    import ZConfig
    from raftstorage.ops.transfer.zconfig import load_configuration
    from ZODB.config import ZODBDatabase

    try:
        config = load_configuration(ZConfig.loadSchemaFile(StringIO(_SCHEMA)), path)
    except ZConfig.ConfigurationError as error:
        if _ZEO_SERVER_SECTION.search(path.read_bytes()):
            raise CommandError(
                f"cannot use {path}: it configures a ZEO server. Give the Data.fs of one of its storages, or a "
                "file with a <zeoclient> section. Import each storage into its own named database",
                2,
            ) from None
        raise CommandError(f"{path} is neither a Data.fs nor a configuration file: {error}", 2) from None
    found = [*config.databases, *config.storages]
    if len(found) != 1:
        raise CommandError(f"{path} must define exactly one database or storage, but defines {len(found)}", 2)
    (factory,) = found
    _protect_files(factory, before_erase)
    try:
        return (factory.config.storage if isinstance(factory, ZODBDatabase) else factory).open()
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] != "ZEO":
            raise
        raise CommandError(missing_extra_message(f"the ZEO client in {path}", "zeo"), 2) from None


def _has_data(path: Path) -> bool:
    return path.exists() and path.stat().st_size > len(packed_version)


def _may_own_blobs(path: Path, blob_dir: Path) -> bool:
    """Return whether the directory's blobs can be this Data.fs's. A blob is named after its transaction."""
    if not _has_data(path):
        return is_claimed_by(blob_dir, str(path))
    names = list_blob_names(blob_dir)
    with suppress(NotADataFile), DataFile(path) as file:
        return not names or any(tid_repr(each.tid) + BLOB_SUFFIX in names for each in file.iterator())
    return False


def _protect_files(section: object, before_erase: Callable[[Path], None]) -> None:
    """Raise CommandError if opening a ZConfig section would create a Data.fs, and so delete existing blobs."""
    from ZODB.config import FileStorage as FileStorageSection

    config: Any = getattr(section, "config", None)
    if isinstance(section, list):
        for each in section:
            _protect_files(each, before_erase)
    elif isinstance(section, FileStorageSection):
        path = Path(config.path)
        if config.create and _has_data(path):
            before_erase(path)
        if config.blob_dir and not config.read_only:
            blob_dir = Path(config.blob_dir)
            if not path.exists() or (config.create and not _may_own_blobs(path, blob_dir)):
                require_empty(blob_dir, config.path)
    elif hasattr(config, "getSectionAttributes"):
        for name in config.getSectionAttributes():
            _protect_files(getattr(config, name), before_erase)
