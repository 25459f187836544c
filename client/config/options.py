"""Parsers for ClientStorage's options in text form, shared by ZConfig sections and URIs."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from raftstorage.proto.addresses import FallbackName, normalize_location
from raftstorage.proto.util.text import parse_boolean, parse_duration, parse_percent, parse_size

if TYPE_CHECKING:
    from ..storage import ClientStorage

log = logging.getLogger(__name__)


def parse_count(text: str) -> int:
    """Parse a non-negative integer. Raises ValueError for any other text."""
    value = int(text)
    if value < 0:
        raise ValueError(f"expected an integer of 0 or more, not {text!r}")
    return value


def parse_consistency(text: str) -> str:
    if text not in ("snapshot", "latest", "linearizable"):
        raise ValueError(f"consistency must be 'snapshot', 'latest' or 'linearizable', not {text!r}")
    return text


#: The parser for each ClientStorage argument. Configuration files spell the names with "-" instead of "_".
OPTIONS: dict[str, Callable[[str], Any]] = {
    "name": str,
    "storage": FallbackName,
    "read_only": parse_boolean,
    "wait": parse_boolean,
    "wait_timeout": parse_duration,
    "commit_timeout": parse_duration,
    "commit_first": parse_boolean,
    "reservations": parse_boolean,
    "consistency": parse_consistency,
    "cache_size": parse_size,
    "cache_path": str,
    "read_ahead": parse_count,
    "warm_start": parse_boolean,
    "zone": str,
    "blob_dir": str,
    "blob_cache_size": parse_size,
    "blob_cache_size_check": parse_percent,
    "shared_blob_dir": parse_boolean,
    "pack_gc": parse_boolean,
    "tls": str,
    "token_file": str,
    "other_site": lambda text: parse_servers([text]),
    "other_site_tls": str,
    "max_record_bytes": parse_size,
    "max_transaction_bytes": parse_size,
    "blob_store": str,
    "exclusive": parse_boolean,
}


def parse_servers(texts: Iterable[str]) -> tuple[str, ...]:
    """Parse addresses that are separated by commas or whitespace, and may end in /NAME.

    Raises ValueError for malformed or empty input.
    """
    return normalize_location(part for text in texts for part in re.split(r"[,\s]+", text) if part)


def open_storage(addresses: str | Sequence[str], options: Mapping[str, Any], ignored: list[str]) -> ClientStorage:
    """Open a ClientStorage. Logs the keys in `ignored` and clears that list, so that each is logged once."""
    from ..storage import ClientStorage

    if ignored:
        # Log here, not while parsing, because the application may configure logging from the same file.
        name = options.get("name") or (addresses if isinstance(addresses, str) else ",".join(addresses))
        log.warning("%s: ignoring keys that have no effect: %s", name, "; ".join(ignored))
        ignored.clear()
    return ClientStorage(addresses, **options)
