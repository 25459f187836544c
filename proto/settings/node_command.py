"""The parser and the help of a node's command line, built from the table in `node_flags`."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Annotated, Any

import typer
import typer.main
from raftstorage.proto.settings.node_flags import FLAGS, Flag, Group, NodeFlags, list_flags
from raftstorage.proto.settings.node_settings import SettingsError, parse_number
from typer.core import TyperCommand

_HELP = """Run one RaftStorage node until SIGTERM or SIGINT.

Exit status: 0 clean shutdown; 2 invalid options; 3 corrupt log or database (detected at startup or later); 4
address in use; 5 the data directory belongs to another node or is lost, copied or locked, or the node was removed
from the cluster; 6 could not join a cluster; 70 a write or fsync failed, or the disk is full.
"""
_HELP_ROW = ("-h, --help", "Show this message and exit.")


class NodeCommand(TyperCommand):
    """A command whose help lists the node's options, in the sections that are not in `hidden_groups`."""

    hidden_groups: Iterable[Group] = (Group.TESTS,)

    def format_options(self, ctx: Any, formatter: Any) -> None:
        for group in Group:
            if group not in self.hidden_groups:
                rows = [_describe_flag(flag) for flag in list_flags(group)]
                with formatter.section(group.value):
                    formatter.write_dl([*rows, _HELP_ROW] if group is Group.GENERAL else rows)


def _describe_flag(flag: Flag) -> tuple[str, str]:
    default = f"  [default: {flag.default_text}]" if flag.default_text else ""
    return f"{flag.name} {flag.metavar}".strip(), flag.help + default


def node_command() -> Any:
    """Build the click command for a node's options. Invoking it returns `NodeFlags` and starts nothing."""

    def build_flags(**values: Any) -> NodeFlags:
        return NodeFlags(**{name: _convert_value(name, value) for name, value in values.items()})

    # Typer builds parameters only from the signature of a function.
    parameters = [_declare_parameter(name, flag) for name, flag in FLAGS.items()]
    function: Any = build_flags
    function.__signature__ = inspect.Signature(parameters)
    function.__annotations__ = {each.name: each.annotation for each in parameters}
    application = typer.Typer(add_completion=False, rich_markup_mode=None)
    application.command(cls=NodeCommand, help=_HELP, context_settings={"help_option_names": ["--help", "-h"]})(
        function
    )
    return typer.main.get_command(application)


def _declare_parameter(name: str, flag: Flag) -> inspect.Parameter:
    kind: Any = (
        list[str] if flag.is_repeatable else Path if flag.metavar == "PATH" else str if flag.metavar else bool
    )
    option = typer.Option(flag.name, help=flag.help, hidden=flag.group is Group.TESTS)
    default = inspect.Parameter.empty if name == "directory" else None if flag.metavar else False
    annotation = Annotated[kind if default is not None else kind | None, option]  # type: ignore[valid-type]
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation)


def _convert_value(name: str, value: Any) -> Any:
    """Return a field's value, given the parsed value of its flag. That is None if the flag is absent."""
    flag = FLAGS[name]
    if name == "members":
        return parse_members(value or ())
    if not flag.metavar:  # a switch inverts the default
        return value != flag.default
    if value is None:
        return flag.default
    if flag.is_repeatable:
        return tuple(word.strip() for item in value for word in item.strip(", ").split(","))
    try:
        return parse_number(flag, value) * flag.unit if flag.is_number else value
    except ValueError as error:
        raise SettingsError(f"{flag.name}: {error}") from None


def parse_members(items: Sequence[str]) -> dict[int, str]:
    """Parse "ID=HOST:PORT" items into addresses by node id. `NodeOptions` validates the addresses."""
    members: dict[int, str] = {}
    for item in items:
        node, equals, address = item.partition("=")
        if not equals or not (node.isascii() and node.isdigit()):
            raise SettingsError(f"--member {item!r} is not ID=HOST:PORT")
        if int(node) in members:
            raise SettingsError(f"--member {item!r}: node {int(node)} is given twice")
        members[int(node)] = address
    return members
