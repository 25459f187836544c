"""The node options reference, from the table of node options."""

from __future__ import annotations

from raftstorage.proto.settings.node_flags import Group, list_flags

from docs.generate.markdown import code, table

INTRODUCTION = """\
These are the options of `raftstorage serve`, which runs one node. Only `--dir` is required. A SIZE is a number of
bytes or has a unit, such as `128M`. A DURATION is a number of seconds or has a unit, such as `1d`. See also the
[exit codes](environment.md#exit-codes).

Every option can also be set in a
[configuration file or variable](../operations/systemd.md#use-a-configuration-file-or-variables).
`raftstorage serve --help` omits the last two sections, and `python -m raftstorage.node --help` includes them."""


def render() -> list[str]:
    blocks = ["# Node options", INTRODUCTION]
    for group in Group:
        if group is not Group.TESTS:
            rows = [
                (code(f"{flag.name} {flag.metavar}".strip()), code(flag.default_text), flag.help)
                for flag in list_flags(group)
            ]
            blocks += [f"## {group.value}", table(("Option", "Default", "Description"), rows)]
    return blocks
