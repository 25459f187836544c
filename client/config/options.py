"""What ZConfig sections and URIs share: the options that they accept, and opening the storage."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from raftstorage.client.options import STORAGE_OPTIONS

if TYPE_CHECKING:
    from raftstorage.client.storage import ClientStorage

log = logging.getLogger(__name__)


#: The parser for each `ClientStorage` option that can be given as text.
OPTIONS = {name: option.parse for name, option in STORAGE_OPTIONS.items() if option.parse is not None}


def open_storage(addresses: str | Sequence[str], options: Mapping[str, Any], ignored: list[str]) -> ClientStorage:
    """Open a ClientStorage. Logs the keys in `ignored` and clears that list, so that each is logged once."""
    from raftstorage.client.storage import ClientStorage

    if ignored:
        # Log here, not while parsing, because the application may configure logging from the same file.
        name = options.get("name") or (addresses if isinstance(addresses, str) else ",".join(addresses))
        log.warning("%s: ignoring keys that have no effect: %s", name, "; ".join(ignored))
        ignored.clear()
    return ClientStorage(addresses, **options)
