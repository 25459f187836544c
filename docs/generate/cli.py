"""The command line reference, from the Typer application."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from enum import Enum
from typing import Any

import typer.core
import typer.main
from raftstorage.ops.cli import app

from .markdown import code, escape, table

INTRODUCTION = """\
`raftstorage COMMAND --help` prints the same information. See also the
[environment variables and exit codes](environment.md)."""
PLACEHOLDERS = {"int": "N", "float": "NUMBER", "str": "TEXT", "list[str]": "TEXT", "path": "PATH", "file": "FILE"}
UNITS_BY_COUNT_PER_DAY = {1: "d", 24: "h", 1440: "m", 86400: "s"}
#: Typer needs a context to describe or parse an option, but the context's command does not matter.
_CONTEXT = typer.Context(typer.core.TyperCommand("raftstorage"))


def render() -> list[str]:
    root = typer.main.get_command(app)
    commands = dict(_walk(root, "raftstorage"))
    summaries = [
        (f"[`{name}`](#{name.replace(' ', '-')})", _help_text(command).partition("\n\n")[0])
        for name, command in commands.items()
    ]
    blocks = ["# Command line", INTRODUCTION, table(("Command", "Purpose"), summaries)]
    for name, command in commands.items():
        blocks += [f"{'#' * (name.count(' ') + 1)} {name}", escape(_help_text(command))]
        if name == "raftstorage serve":
            blocks.append("[Node options](node-options.md) lists the options.")
        else:
            blocks.append(parameter_table(command.params))
        if examples := [line.strip() for line in (command.epilog or "").splitlines() if line.startswith("  ")]:
            blocks.append("\n".join(["```sh", *examples, "```"]))
    return blocks


def parameter_table(parameters: list[Any]) -> str:
    """Return the table of a command's visible arguments and options."""
    rows = [
        (_format_name(each), _format_default(each), getattr(each, "help", None) or "")
        for each in parameters
        if not getattr(each, "hidden", False)
    ]
    return table(("Argument or option", "Default", "Description"), rows)


def _walk(group: Any, prefix: str) -> Iterator[tuple[str, Any]]:
    """Yield the full name and the command object of each visible subcommand, in alphabetical order."""
    for name, command in sorted(getattr(group, "commands", {}).items()):
        if not command.hidden:
            yield f"{prefix} {name}", command
            yield from _walk(command, f"{prefix} {name}")


def _help_text(command: Any) -> str:
    return inspect.cleandoc(command.help or "").replace("\b\n", "")


def _format_name(parameter: Any) -> str:
    if parameter.param_type_name == "argument":
        return code((parameter.metavar or parameter.name).upper())
    value = "" if parameter.is_flag else f" {_format_placeholder(parameter)}"
    return ", ".join(code(name + value) for name in (*parameter.opts, *parameter.secondary_opts))


def _format_placeholder(option: Any) -> str:
    """Return the placeholder for the option's value, such as DURATION."""
    usage: str = option.get_help_record(_CONTEXT)[0]
    placeholder = usage.rpartition("--")[2].partition(" ")[2].strip("<>").removesuffix(" range")
    return PLACEHOLDERS.get(placeholder, placeholder).replace("|", "/")


def _find_unit(option: Any) -> str:
    """Return the unit of a duration option's plain numbers, or "" for any other option."""
    if option.metavar != "DURATION":
        return ""
    return UNITS_BY_COUNT_PER_DAY[option.process_value(_CONTEXT, "1d")]


def _format_default(parameter: Any) -> str:
    value = parameter.default.value if isinstance(parameter.default, Enum) else parameter.default
    if parameter.required:
        return "required"
    if isinstance(value, bool):
        return "on" if value else ""
    if isinstance(value, int | float):
        return code(str(value).removesuffix(".0") + _find_unit(parameter))
    return code(str(value)) if isinstance(value, str) or hasattr(value, "__fspath__") else ""
