"""The options of `ClientStorage` and `open`: how each is parsed from text, and which values are valid.

URIs, ZConfig sections and the reference use this table. The defaults are in the signatures, and the descriptions
in the docstrings.

A value that would fail later, such as in the first commit or in a background thread, is rejected when the storage
is opened. A value that works but is probably a mistake is accepted with a warning.
"""

from __future__ import annotations

import logging
import math
import os
import re
from collections.abc import Callable, Collection, Iterable, Mapping, MutableMapping
from decimal import Decimal
from functools import wraps
from numbers import Integral, Real
from pathlib import Path
from typing import Any, NamedTuple, ParamSpec, TypeVar

from raftstorage.proto.addresses import normalize_location, split_address
from raftstorage.proto.transport.tls import TlsFiles
from raftstorage.proto.util.text import parse_boolean, parse_duration, parse_percent, parse_size

log = logging.getLogger(__name__)

CONSISTENCIES = ("snapshot", "latest", "linearizable")
#: Longer timeouts, including `math.inf`, are reduced to this value (32 years): they overflow in `threading`.
MAX_TIMEOUT_SECONDS = 1e9
#: The `blob_dir` that selects a temporary directory. It is compared by identity.
TEMPORARY_BLOB_DIR = Path("<temporary>")

P = ParamSpec("P")
T = TypeVar("T")
Predicate = Callable[[Any], bool]


class InvalidOption(ValueError, TypeError):
    """An option has the wrong type or is out of range."""


class Option(NamedTuple):
    """How one option is parsed and validated.

    `parse` converts the text in a URI or a ZConfig section. It is None if the option is only an argument.
    `expected` describes the values that satisfy `is_valid`. Any other value gets a warning if it satisfies
    `is_usable`, and is rejected otherwise.
    """

    parse: Callable[[str], Any] | None
    expected: str
    is_valid: Predicate
    is_usable: Predicate = lambda value: False

    def or_none(self) -> Option:
        return self._replace(is_valid=lambda value: value is None or self.is_valid(value))


def parse_count(text: str) -> int:
    """Parse a non-negative integer. Raises ValueError for any other text."""
    value = int(text)
    if value < 0:
        raise ValueError(f"expected an integer of 0 or more, not {text!r}")
    return value


def parse_consistency(text: str) -> str:
    if text not in CONSISTENCIES:
        raise ValueError(f"consistency must be 'snapshot', 'latest' or 'linearizable', not {text!r}")
    return text


def parse_servers(text: str) -> tuple[str, ...]:
    """Parse addresses that are separated by commas or whitespace, and may end in /NAME.

    Raises ValueError for malformed or empty input.
    """
    return normalize_location(filter(None, re.split(r"[,\s]+", text)))


def parse_listen_address(text: str) -> str:
    """Return `text` if it is "host:port", "[ipv6]:port" or empty. Raises ValueError for any other text."""
    if text:
        split_address(text)
    return text


def _is_listen_address(value: Any) -> bool:
    try:
        return isinstance(value, str) and parse_listen_address(value) == value
    except ValueError:
        return False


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


_TIMEOUT = Option(
    parse_duration, "a number of seconds greater than 0", _in_range(Real, math.ulp(0)), lambda value: value is True
)
# A string is parsed. Any other object counts by its truth value, with a warning.
_FLAG = Option(
    parse_boolean,
    "True or False",
    lambda value: value in (True, False, None),
    lambda value: type(value) is not bytes,
)
_PATH = Option(str, "a non-empty path", lambda value: _is_path(value) and value != "", _is_path).or_none()
_TLS = Option(
    str, "a directory or TlsFiles", lambda value: not value or _is_path(value) or isinstance(value, TlsFiles)
)
_LIMIT = Option(parse_size, "an integer number of bytes", _instance_of(Integral)).or_none()

#: The options of `ClientStorage`. Tokens, addresses and the range of the size limits are checked where they are
#: used. ZConfig spells the names with "-" instead of "_".
STORAGE_OPTIONS = {
    "storage": Option(str, "a database name", _instance_of(str)).or_none(),
    "read_only": _FLAG,
    "wait": _FLAG,
    "wait_timeout": _TIMEOUT,
    "commit_timeout": _TIMEOUT,
    "slow_threshold": Option(parse_duration, "a number of seconds, 0 or more", _in_range(Real, 0)),
    "consistency": Option(
        parse_consistency, f"one of {', '.join(CONSISTENCIES)}", lambda value: value in CONSISTENCIES
    ).or_none(),
    "commit_first": _FLAG,
    "reservations": _FLAG,
    "pack_gc": _FLAG,
    "cache_size": Option(parse_size, "a number of bytes, 0 or more", _in_range(Real, 0), _is_number),
    "cache_path": _PATH,
    "read_ahead": Option(parse_count, "a number of objects, 0 or more", _in_range(int, 0), _instance_of(bool)),
    "warm_start": _FLAG,
    "zone": Option(str, "a string", _instance_of(str), _is_anything).or_none(),
    "blob_dir": _PATH,
    "shared_blob_dir": _FLAG,
    "blob_cache_size": Option(
        parse_size,
        "a number of bytes, 0 or more",
        _in_range(Real, 0),
        lambda value: _is_number(value) and not value < 0,
    ).or_none(),
    "blob_cache_size_check": Option(
        parse_percent,
        "a percentage from 0 to 99",
        _in_range(Real, 0, 99),
        lambda value: _is_number(value) and 0 <= value < 100,
    ),
    "max_record_bytes": _LIMIT,
    "max_transaction_bytes": _LIMIT,
    "blob_store": _PATH,
    "exclusive": _FLAG,
    "tls": _TLS,
    "token": Option(None, "a string", _is_anything),
    "token_file": Option(str, "a path", lambda value: not value or _is_path(value)),
    "other_site": Option(
        parse_servers, "addresses, as a string or a list of strings", _instance_of(Iterable)
    ).or_none(),
    "other_site_tls": _TLS,
    "name": Option(str, "a string", _instance_of(str), lambda value: not value).or_none(),
    "registry": Option(
        None, "a prometheus_client.CollectorRegistry", lambda value: hasattr(value, "register")
    ).or_none(),
    "metrics_address": Option(
        parse_listen_address, '"host:port" or "[ipv6]:port", with a port from 1 to 65535', _is_listen_address
    ).or_none(),
}
#: The other options of `raftstorage.client.open`.
DATABASE_OPTIONS = {
    "cache_objects": Option(
        None, "an integer number of objects, 0 or more", _in_range(Integral, 0), _instance_of(int)
    ),
    "cache_bytes": Option(
        None, "an integer number of bytes, 0 or more", _in_range(Integral, 0), _instance_of(int)
    ),
    "pool_size": Option(None, "an integer number of connections, 0 or more", _in_range(Integral, 0), _is_number),
    "renamed": Option(
        None, "a mapping or a function", lambda value: callable(value) or isinstance(value, Mapping)
    ).or_none(),
    "allowed": Option(
        None,
        "a list of names",
        _is_list_of_names,
        lambda value: isinstance(value, Iterable) and type(value) is not str,
    ).or_none(),
    "database_name": Option(None, "a string", _instance_of(str), _is_anything),
    "databases": Option(None, "a mutable mapping", _instance_of(MutableMapping)).or_none(),
    "strict": _FLAG,
}


def validates_options(function: Callable[P, T]) -> Callable[P, T]:
    """Decorate a function, so that its keyword-only arguments pass through `validate_options`."""

    @wraps(function)
    def validated(*args: P.args, **kwargs: P.kwargs) -> T:
        own = {name: value for name, value in kwargs.items() if name in (function.__kwdefaults__ or ())}
        kwargs.update(validate_options(own))
        return function(*args, **kwargs)

    return validated


def validate_options(options: Mapping[str, Any], *, all_ignored: bool = False) -> dict[str, Any]:
    """Return the options with booleans parsed. Log a warning for each value that is usable but unusual.

    An invalid value only gets a warning if the storage ignores that option.

    Args:
        options: Values by option name. Names that are not options are returned unchanged.
        all_ignored: The storage uses none of the options, like a database in memory.

    Raises:
        InvalidOption: A value cannot work. The message names the option.
    """
    rules = STORAGE_OPTIONS | DATABASE_OPTIONS
    options = {
        name: convert_boolean(name, value) if rules.get(name) is _FLAG else value
        for name, value in options.items()
    }
    for name, value in options.items():
        rule = rules.get(name)
        if rule is None or rule.is_valid(value):
            continue
        problem = f"{name} must be {rule.expected}, not {value!r}"
        if not (rule.is_usable(value) or all_ignored or _is_ignored(name, options)):
            raise InvalidOption(problem)
        effect = "it is accepted, but probably a mistake"
        if rule is _FLAG:
            options[name], effect = bool(value), f"it is treated as {bool(value)}"
        log.warning("%s; %s", problem, effect)
    return options


def convert_boolean(name: str, value: T) -> T | bool:
    """Parse the value of a boolean option if it is a string. Raises InvalidOption for an unknown word."""
    try:
        return parse_boolean(value) if isinstance(value, str) else value
    except ValueError as error:
        raise InvalidOption(f"{name}: {error}") from None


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
