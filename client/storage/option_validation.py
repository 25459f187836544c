"""Validation of the options of `ClientStorage` and `open`. URIs and ZConfig sections pass through them too.

A value that would fail later, such as in the first commit or in a background thread, is rejected when the storage
is opened. A value that works but is probably a mistake is accepted with a warning.
"""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Callable, Collection, Iterable, Mapping, MutableMapping
from decimal import Decimal
from numbers import Integral, Real
from typing import Any, NamedTuple

from raftstorage.proto.transport.tls import TlsFiles

from .blobs import TEMPORARY_BLOB_DIR

log = logging.getLogger(__name__)

CONSISTENCIES = ("snapshot", "latest", "linearizable")
#: Longer timeouts, including `math.inf`, are reduced to this value (32 years): they overflow in `threading`.
MAX_TIMEOUT_SECONDS = 1e9

Predicate = Callable[[Any], bool]


class InvalidOption(ValueError, TypeError):
    """An option has the wrong type or is out of range."""


class _Rule(NamedTuple):
    """The validation rule for one option.

    `expected` describes the values that satisfy `is_valid`. Any other value gets a warning if it satisfies
    `is_usable`, and is rejected otherwise.
    """

    expected: str
    is_valid: Predicate
    is_usable: Predicate = lambda value: False

    def or_none(self) -> _Rule:
        return self._replace(is_valid=lambda value: value is None or self.is_valid(value))


def _instance_of(*types: type) -> Predicate:
    return lambda value: isinstance(value, types)


def _in_range(number_type: type, low: float, high: float = math.inf) -> Predicate:
    """Return a predicate for numbers from `low` to `high`, inclusive. NaN and booleans do not satisfy it."""
    return lambda value: isinstance(value, number_type) and type(value) is not bool and low <= value <= high  # type: ignore[operator]


def _is_anything(value: Any) -> bool:
    return True


def _is_number(value: Any) -> bool:
    return isinstance(value, Real | Decimal)


def _is_path(value: Any) -> bool:
    return isinstance(value, str | os.PathLike) and isinstance(os.fspath(value), str)


def _is_list_of_names(value: Any) -> bool:
    if isinstance(value, Collection):
        return not isinstance(value, str) and all(isinstance(name, str) for name in value)
    return isinstance(value, Iterable)  # inspecting an iterator would consume it


_TIMEOUT = _Rule("a number of seconds greater than 0", _in_range(Real, math.ulp(0)), lambda value: value is True)
# Any value works as a flag, but non-booleans get a warning: the string "no", for example, is true.
_FLAG = _Rule("True or False", lambda value: value in (True, False, None), _is_anything)
_PATH = _Rule("a non-empty path", lambda value: _is_path(value) and value != "", _is_path).or_none()
_TLS = _Rule("a directory or TlsFiles", lambda value: not value or _is_path(value) or isinstance(value, TlsFiles))
_LIMIT = _Rule("an integer number of bytes", _instance_of(Integral)).or_none()

_RULES: dict[str, _Rule] = {
    # Options of ClientStorage. Tokens, addresses and the range of the size limits are checked where they are
    # parsed.
    "storage": _Rule("a database name", _instance_of(str)).or_none(),
    "read_only": _FLAG,
    "wait": _FLAG,
    "wait_timeout": _TIMEOUT,
    "commit_timeout": _TIMEOUT,
    "consistency": _Rule(f"one of {', '.join(CONSISTENCIES)}", lambda value: value in CONSISTENCIES).or_none(),
    "commit_first": _FLAG,
    "reservations": _FLAG,
    "pack_gc": _FLAG,
    "cache_size": _Rule("a number of bytes, 0 or more", _in_range(Real, 0), _is_number),
    "cache_path": _PATH,
    "read_ahead": _Rule("a number of objects, 0 or more", _in_range(int, 0), _instance_of(bool)),
    "warm_start": _FLAG,
    "zone": _Rule("a string", _instance_of(str), _is_anything).or_none(),
    "blob_dir": _PATH,
    "shared_blob_dir": _FLAG,
    "blob_cache_size": _Rule(
        "a number of bytes, 0 or more", _in_range(Real, 0), lambda value: _is_number(value) and not value < 0
    ).or_none(),
    "blob_cache_size_check": _Rule(
        "a percentage from 0 to 99", _in_range(Real, 0, 99), lambda value: _is_number(value) and 0 <= value < 100
    ),
    "max_record_bytes": _LIMIT,
    "max_transaction_bytes": _LIMIT,
    "blob_store": _PATH,
    "exclusive": _FLAG,
    "tls": _TLS,
    "token_file": _Rule("a path", lambda value: not value or _is_path(value)),
    "other_site": _Rule("addresses, as a string or a list of strings", _instance_of(Iterable)).or_none(),
    "other_site_tls": _TLS,
    "name": _Rule("a string", _instance_of(str), lambda value: not value).or_none(),
    "registry": _Rule("a prometheus_client.CollectorRegistry", lambda value: hasattr(value, "register")).or_none(),
    # Options of `raftstorage.client.open`.
    "cache_objects": _Rule("an integer number of objects, 0 or more", _in_range(Integral, 0), _instance_of(int)),
    "cache_bytes": _Rule("an integer number of bytes, 0 or more", _in_range(Integral, 0), _instance_of(int)),
    "pool_size": _Rule("an integer number of connections, 0 or more", _in_range(Integral, 0), _is_number),
    "renamed": _Rule(
        "a mapping or a function", lambda value: callable(value) or isinstance(value, Mapping)
    ).or_none(),
    "allowed": _Rule(
        "a list of names", _is_list_of_names, lambda value: isinstance(value, Iterable) and type(value) is not str
    ).or_none(),
    "database_name": _Rule("a string", _instance_of(str), _is_anything),
    "databases": _Rule("a mutable mapping", _instance_of(MutableMapping)).or_none(),
    "strict": _FLAG,
}


def validate_options(options: Mapping[str, Any], *, all_ignored: bool = False) -> None:
    """Reject invalid option values, and log a warning for each value that is usable but unusual.

    An invalid value only gets a warning if the storage ignores that option.

    Args:
        options: Values by option name. Names that are not options are skipped.
        all_ignored: The storage uses none of the options, like a database in memory.

    Raises:
        InvalidOption: A value cannot work. The message names the option.
    """
    for name, value in options.items():
        rule = _RULES.get(name)
        if rule is None or rule.is_valid(value):
            continue
        problem = f"{name} must be {rule.expected}, not {value!r}"
        if not (rule.is_usable(value) or all_ignored or _is_ignored(name, options)):
            raise InvalidOption(problem)
        effect = f"it is treated as {bool(value)}" if rule is _FLAG else "it is accepted, but probably a mistake"
        log.warning("%s; %s", problem, effect)


def _is_ignored(name: str, options: Mapping[str, Any]) -> bool:
    """Return whether the other options leave this option without effect."""
    has_blob_cache = options.get("blob_dir") not in (None, TEMPORARY_BLOB_DIR) and not options.get(
        "shared_blob_dir"
    )
    if name == "blob_cache_size":
        return not has_blob_cache
    if name == "blob_cache_size_check":
        return not has_blob_cache or options.get("blob_cache_size") is None
    return name == "commit_timeout" and bool(options.get("read_only"))
