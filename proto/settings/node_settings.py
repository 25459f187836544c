"""Reads node options from a TOML file and from environment variables, and turns them into command-line flags."""

from __future__ import annotations

import difflib
import os
import re
import sys
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from raftstorage.proto.settings.node_flags import FLAGS, Flag, Group
from raftstorage.proto.sites import BACKUP_PREFIX, backup_location
from raftstorage.proto.stores.locations import parse_location
from raftstorage.proto.util.encoding import EncodingError, decode_text
from raftstorage.proto.util.paths import expand_path
from raftstorage.proto.util.text import parse_boolean, parse_duration, parse_size

VARIABLE_PREFIX = "RAFTSTORAGE_NODE_"
CONFIG_FLAG, CHECK_FLAG = "--config", "--check"

#: Parsers for option values with units, by placeholder.
_UNIT_PARSERS: dict[str, Callable[[str], float]] = {"SIZE": parse_size, "DURATION": parse_duration}
#: Matches the variables that Kubernetes sets for a Service whose name starts with `raftstorage-node`.
_SERVICE_VARIABLE = re.compile(r"_(SERVICE_HOST|PORT)(_|$)")
#: The options that a file or a variable can set, by flag.
_OPTIONS = {
    flag.name: flag
    for flag in FLAGS.values()
    if flag.group is not Group.TESTS and flag.name not in (CONFIG_FLAG, CHECK_FLAG)
}
#: In a file, the values of these options are relative to the file's directory.
_PATH_FLAGS = [flag.name for flag in _OPTIONS.values() if flag.metavar == "PATH"]
#: The mutually exclusive ways for an empty node to find its cluster, each with the options that may accompany it.
_BOOTSTRAP_FLAGS = {
    "--member": {"--rejoin", "--no-rejoin", "--ask"},
    "--join": {"--rejoin", "--ask", "--learner"},
    "--standby": set(),
    "--alone": set(),
}


class SettingsError(ValueError):
    """The configuration file, a variable or a value with a unit is invalid."""


def variable_name(flag: str) -> str:
    """Return the environment variable for a flag, such as RAFTSTORAGE_NODE_TICK_MS for `--tick-ms`."""
    return VARIABLE_PREFIX + flag.removeprefix("--").replace("-", "_").upper()


def find_value(flag: str, arguments: Sequence[str]) -> str:
    """Return the last value of `flag` in a command line, or an empty string if the flag is absent."""
    return "".join(find_values(flag, arguments)[-1:])


def find_values(flag: str, arguments: Sequence[str]) -> list[str]:
    """Return all values of `flag` in a command line."""
    values: list[str] = []
    for position, word in enumerate(arguments):
        if word.startswith(f"{flag}="):
            values.append(word.partition("=")[2])
        elif word == flag:
            values += arguments[position + 1 : position + 2]
    return values


def parse_number(flag: Flag, text: str) -> float:
    """Parse the value of a numeric option. A size or a duration may have a unit. Raises ValueError."""
    if flag.metavar in _UNIT_PARSERS:
        number = _UNIT_PARSERS[flag.metavar](text)
        if isinstance(flag.default, float):
            return number
        if number == int(number):
            return int(number)
    elif re.fullmatch(r"[+-]?\d+(_\d+)*", text.strip()):
        return int(text)
    raise ValueError(f"expected a whole number, not {text!r}")


def apply_settings(arguments: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """Return `arguments` without `--config`, preceded by flags for the options in the variables and the file.

    A flag overrides a variable, which overrides the file. An empty variable counts as unset, and an unknown
    variable causes a warning on stderr. Raises SettingsError if the file or a value is invalid.
    """
    path = find_value(CONFIG_FLAG, arguments) or environ.get(variable_name(CONFIG_FLAG), "")
    in_file = _read_file(_expand_flag_path(CONFIG_FLAG, path)) if path else {}
    in_variables = _read_variables(environ)
    settings = _without_overridden(in_file, {flag for flag, words in in_variables.items() if words}) | in_variables
    settings = _without_overridden(settings, {word.partition("=")[0] for word in arguments})
    result = [*(word for words in settings.values() for word in words), *_read_flags(arguments)]
    if not (find_value("--member", result) or find_value("--advertise", result)):
        # An overridden member list still has the address at which other nodes reach this node.
        members = (in_file | in_variables).get("--member", [])
        if address := find_member_address([*members, *result]):
            result.insert(0, f"--advertise={address}")
    return result


def find_member_address(arguments: Sequence[str]) -> str:
    """Return the address that `--member` gives to the node `--id`, or an empty string if there is none."""
    members = dict(member.partition("=")[::2] for member in find_values("--member", arguments))
    return members.get(find_value("--id", arguments), "")


def _without_overridden(settings: Mapping[str, list[str]], flags: set[str]) -> dict[str, list[str]]:
    """Return `settings` without the options that `flags`, which take precedence, replace or exclude."""
    overridden = set(flags)
    for chosen in flags & _BOOTSTRAP_FLAGS.keys():
        overridden |= set(_BOOTSTRAP_FLAGS).union(*_BOOTSTRAP_FLAGS.values()) - _BOOTSTRAP_FLAGS[chosen]
    return {flag: words for flag, words in settings.items() if flag not in overridden}


def _read_flags(arguments: Sequence[str]) -> Iterator[str]:
    """Yield the words of a command line without `--config`, and with paths expanded."""
    remaining = iter(arguments)
    for word in remaining:
        flag, equals, value = word.partition("=")
        if flag not in (CONFIG_FLAG, *_PATH_FLAGS):
            yield word
        elif not (path := value if equals else next(remaining, "")):
            raise SettingsError(
                f"{flag} requires {'the path of a TOML file' if flag == CONFIG_FLAG else 'a path'}"
            )
        elif flag != CONFIG_FLAG:
            path = str(_expand_flag_path(flag, path))
            yield from [f"{flag}={path}"] if equals else [flag, path]


def _expand_flag_path(flag: str, text: str) -> Path:
    try:
        return expand_path(text)
    except ValueError as error:
        raise SettingsError(f"{flag}: {error}") from None


def _resolve_location(text: str, base: Path) -> str:
    """Resolve the location of a blob store or backup against `base`, if it is a relative path.

    Older releases resolved it against the working directory. A directory that exists only there is still used.
    """
    if ":" in text and os.access(base / text, os.F_OK):  # an existing name that resembles a remote location
        text = str((base / text).absolute())
    location = Path(text) if text.startswith("./") else parse_location(text)
    if isinstance(location, str) or location.is_absolute():
        return text
    path = expand_path(str(location), base)
    is_older = os.access(location, os.F_OK) and not os.access(path, os.F_OK)
    return str((location if is_older else path).absolute())


def _read_variables(environ: Mapping[str, str]) -> dict[str, list[str]]:
    flags = {variable_name(flag): flag for flag in _OPTIONS}
    settings: dict[str, list[str]] = {}
    for name, text in environ.items():
        if not name.startswith(VARIABLE_PREFIX) or name == variable_name(CONFIG_FLAG) or not text.strip():
            continue
        if name in flags:
            try:
                settings[flags[name]] = _to_flags(_OPTIONS[flags[name]], text, Path())
            except ValueError as error:
                raise SettingsError(f"{name}: {error}") from None
        elif not _SERVICE_VARIABLE.search(name):
            sys.stderr.write(f"raftstorage node: ignoring the unknown variable {name}\n")
    return settings


def _read_file(path: Path) -> dict[str, list[str]]:
    text = _read_text(path)
    try:
        table = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        hint = " Replace its non-breaking spaces with plain spaces." if "\xa0" in text else ""
        raise SettingsError(
            f"{path} is not valid TOML: {error}.{hint} Set each option once, as name = value, and put strings in "
            'straight quotes, such as listen = "127.0.0.1:7441"'
        ) from None
    settings: dict[str, list[str]] = {}
    for key, value in table.items():
        flag = "--" + key.lower().replace("_", "-").removeprefix("--")
        try:
            if flag not in _OPTIONS:
                raise ValueError(_describe_unknown_key(flag, value))
            if flag in settings:
                raise ValueError("this option is already set with another spelling; remove one of the two")
            settings[flag] = _to_flags(_OPTIONS[flag], value, path.parent)
        except ValueError as error:
            raise SettingsError(f"{_locate_key(path, text, key)}: {key}: {error}") from None
    return settings


def _read_text(path: Path) -> str:
    """Read the configuration file, and normalize its line endings."""
    try:
        return re.sub(r"\r+\n|\r", "\n", decode_text(path.read_bytes()))
    except OSError as error:
        raise SettingsError(f"cannot read the configuration file {path}: {error.strerror}") from None
    except EncodingError as error:
        raise SettingsError(f"{path}: {error}") from None


def _locate_key(path: Path, text: str, key: str) -> str:
    found = re.search(rf"""^[ \t\["']*{re.escape(key)}["' \t]*[=.\]]""", text, re.MULTILINE)
    if found is None:
        return str(path)
    line = text.count("\n", 0, found.start()) + 1
    return f"{path}, line {line}"


def _describe_unknown_key(flag: str, value: object) -> str:
    if close := difflib.get_close_matches(flag[2:], [each[2:] for each in _OPTIONS], 1, 0.7):
        return f"unknown option; did you mean {close[0]}?"
    if isinstance(value, dict):
        return "the file has no sections; put all options at the top level"
    return "unknown option; --help lists the options"


def _to_flags(option: Flag, value: object, base: Path) -> list[str]:
    """Return the flags that set `option` to `value`. Paths are relative to `base`. Raises ValueError."""
    flag = option.name
    if not option.metavar:
        return [flag] if parse_boolean(str(value)) else []
    if option.is_repeatable:
        items = value if isinstance(value, list) else [value]
        if not all(isinstance(item, str) for item in items):
            raise ValueError(f"expected a list of strings, not {value!r}")
        return [f"{flag}={word}" for item in items for word in str(item).replace(",", " ").split()]
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        raise ValueError(f"expected one string or number, not {value!r}")
    text = str(value).strip()
    if not text:
        return []
    if flag in _PATH_FLAGS:
        return [f"{flag}={expand_path(text, base)}"]
    if flag in ("--blob-store", "--backup"):
        return [f"{flag}={_resolve_location(text, base)}"]
    if flag == "--follow" and (location := backup_location(text)):
        return [f"{flag}={BACKUP_PREFIX}{_resolve_location(location, base)}"]
    if option.is_number:
        parse_number(option, text)  # here, an error can name the line or the variable
    return [f"{flag}={text}"]
