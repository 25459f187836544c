"""Translates other storages' configuration keys, so that `<raftstorage>` sections and URIs accept them.

Covers the keys of ZEO's `<zeoclient>` and `<clientstorage>`, of `<relstorage>` and of `<filestorage>`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, MutableMapping
from difflib import get_close_matches
from typing import Any

from raftstorage.client.config.options import OPTIONS
from raftstorage.proto.util.text import parse_boolean

#: Maps another storage's key to the equivalent option and a function that converts the value's text.
_EQUIVALENT_KEYS: dict[str, tuple[str, Callable[[str], str]]] = {
    "cache-local-mb": ("cache_size", lambda text: f"{text}MB"),
    "client-label": ("name", str),
    "server-sync": ("consistency", lambda text: "linearizable" if parse_boolean(text) else "snapshot"),
    "wait-for-server-on-startup": ("wait", str),
}
#: Keys that are accepted but have no effect, grouped by the reason that is logged for them.
_IGNORED_KEYS_BY_REASON = {
    "use cache-path for a persistent cache": (
        "client", "var", "cache-local-dir", "cache-local-dir-count", "cache-local-dir-read-count",
        "cache-local-dir-compress", "cache-local-dir-write-max-size",
    ),
    "only cache-size limits the cache": (
        "cache-servers", "cache-module-name", "cache-prefix", "cache-delta-size-limit", "cache-local-storage",
        "cache-local-object-max", "cache-local-compression",
    ),
    "the cache is never stale": ("drop-cache-rather-verify", "poll-interval"),
    "the client reconnects and discovers members automatically": (
        "min-disconnect-poll", "max-disconnect-poll", "replica-conf", "ro-replica-conf", "replica-timeout",
        "revert-when-stale",
    ),
    "reads continue without a leader": ("read-only-fallback",),
    "use logging levels to control verbosity": ("debug",),
    "clients authenticate with a certificate or a token": ("username", "password", "realm"),
    "history is kept until a pack": ("keep-history",),
    "packing is a single operation and does not block commits": (
        "packer", "pack-keep-old", "pack-prepack-only", "pack-skip-prepack", "pack-batch-timeout",
        "pack-commit-busy-delay",
    ),
    "a commit waits only for transactions that lock the same objects": ("commit-lock-timeout", "commit-lock-id"),
    "the nodes store the data": ("path", "create", "create-schema", "quota", "blob-chunk-size"),
    "each process evicts files from blob-dir itself": ("blob-cache-size-check-external",),
}  # fmt: skip
_REASON_BY_IGNORED_KEY = {key: why for why, keys in _IGNORED_KEYS_BY_REASON.items() for key in keys}


def is_compat_key(name: str) -> bool:
    """Return whether `name` is a recognized key of another storage. "-" and "_" are interchangeable."""
    key = name.replace("_", "-")
    return key in _EQUIVALENT_KEYS or key in _REASON_BY_IGNORED_KEY


def translate_keys(others: Mapping[str, str], options: MutableMapping[str, Any]) -> list[str]:
    """Add the equivalents of other storages' keys to `options`, without overriding options already set.

    Returns the keys that have no effect, each with the reason. Raises ValueError for an unknown key or an invalid
    value.
    """
    if unknown := [name for name in others if not is_compat_key(name)]:
        raise ValueError("; ".join(map(_format_unknown_key, unknown)))
    ignored = []
    for name, text in others.items():
        key = name.replace("_", "-")
        if key in _REASON_BY_IGNORED_KEY:
            ignored.append(f"{name} ({_REASON_BY_IGNORED_KEY[key]})")
            continue
        option, convert = _EQUIVALENT_KEYS[key]
        try:
            options.setdefault(option, OPTIONS[option](convert(text)))
        except ValueError as error:
            raise ValueError(f"{name}: {error}") from None
    return ignored


def _format_unknown_key(name: str) -> str:
    known = ["server", "directory", *(each.replace("_", "-") for each in OPTIONS)]
    matches = get_close_matches(name.replace("_", "-"), known, 1)
    return f"{name!r} is not a known key name" + (f" (did you mean {matches[0]!r}?)" if matches else "")
