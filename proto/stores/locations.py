"""Locations of stores. A location is a directory or a bucket URL."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path
from urllib.parse import unquote

from raftstorage.proto.stores.bucket import BucketStore
from raftstorage.proto.stores.directory import DirectoryStore
from raftstorage.proto.stores.interface import Store, StoreError

#: Also matches mistakes such as S3://bucket and user@host:/path, which must not become local directories.
_URL = re.compile(r"[^/]{2,}:/|(s3|gs|az):")
#: The notations of rsync, restic and rclone, such as user@host:path and b2:bucket. A time, as in 10:41, is none.
_REMOTE = re.compile(r"[^/]+[^/\d]:|[^/]{2,}:(?!\d)")
#: Finds a password, or a query such as a shared access signature, in a URL.
_CREDENTIALS = re.compile(r"://[^/]*:.*@|\?.*=")


def parse_location(location: str) -> Path | str:
    """Return the path of a directory, or the URL of a bucket. Opening the bucket refuses a mistaken URL."""
    if location.startswith("file:/"):
        location = unquote(location.removeprefix("file:").removeprefix("//").removeprefix("localhost"))
    if _URL.match(location):
        return location
    path = Path(location)
    if _REMOTE.match(location) and not os.access(location, os.F_OK):
        return location
    return path.absolute() if _REMOTE.match(str(path)) else path  # a Path drops a leading "./"


def absolute_location(location: str) -> str:
    """Return a location that does not depend on the working directory. An empty location stays empty."""
    parsed = parse_location(location)
    if not location or not isinstance(parsed, Path):
        return location
    with suppress(RuntimeError):  # "~user" names an unknown user; opening the store reports that
        parsed = parsed.expanduser()
    return str(parsed.absolute())


def has_credentials(url: str) -> bool:
    """Return whether a bucket URL contains a password or a query."""
    return _CREDENTIALS.search(url) is not None


def open_blob_store(location: str, retry_policy: tuple[float, float, int] | None = None) -> Store:
    """Open the blob store at a path or URL, without sending a request. `retry_policy` is as for `BucketStore`.

    Raises StoreError if the location is invalid.
    """
    if not location:
        raise StoreError("no blob store location given: specify a directory or a bucket URL")
    parsed = parse_location(location)
    if isinstance(parsed, str) and has_credentials(parsed):  # the location appears in errors and in the status
        raise StoreError(
            "the URL of a blob store must not contain a password or a query: pass credentials and settings in "
            "environment variables"
        )
    return DirectoryStore(parsed) if isinstance(parsed, Path) else BucketStore(parsed, retry_policy)
