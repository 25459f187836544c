"""The names that the installed release offers, and the rule for their compatibility.

`python -m tests.released.names` prints them. Each name is a row that begins with its kind, such as
`flag raftstorage pack --days`. `names.txt` has the rows that the previous release's manual shows.
"""

from __future__ import annotations

import inspect
import re
import subprocess
import sys
import urllib.request
from collections.abc import Collection, Iterable, Iterator
from contextlib import closing
from importlib import import_module
from pathlib import Path
from xml.etree import ElementTree

import typer
import yaml
import ZODB
from prometheus_client import REGISTRY
from raftstorage import client
from raftstorage.client.config.options import OPTIONS
from raftstorage.ops.cli import app
from raftstorage.ops.local import LocalCluster

NAMES_FILE = Path(__file__).with_name("names.txt")
CHART_VALUES = "helm/raftstorage/values.yaml"
#: The public modules, and their public names. None stands for the module's `__all__`.
MODULES = {
    "raftstorage.client": None,
    "raftstorage.client.collections": None,
    "raftstorage.client.config.section": ["RaftStorageSection"],
    "raftstorage.client.config.uri": ["resolve_cluster", "resolve_embedded"],
    "raftstorage.client.wsgi": ["make_filter"],
    "raftstorage.node": None,
    "raftstorage.node.node": ["Node"],
    "raftstorage.node.options": ["NodeOptions"],
    "raftstorage.ops.cli": ["app"],
    "raftstorage.ops.local": ["ClusterError", "LocalCluster"],
}
_STARS = {inspect.Parameter.VAR_POSITIONAL: "*", inspect.Parameter.VAR_KEYWORD: "**"}
_ARGUMENT_ROW = re.compile(r"argument (.+)\((\**)(\w+)(=?)\)")


# ---- Python ----------------------------------------------------------------------------------------------


def _list_arguments(path: str, function: object) -> Iterator[str]:
    """Yield a row for each parameter. `=` marks a parameter that has a default or is keyword-only."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):  # it is not callable, or is built in
        return
    for each in parameters:
        is_positional = each.default is each.empty and each.kind is not each.KEYWORD_ONLY
        yield f"argument {path}({_STARS.get(each.kind, '')}{each.name}{'' if is_positional else '='})"


def _list_members(path: str, cls: type) -> Iterator[str]:
    for member in dir(cls):
        if not member.startswith("_"):
            yield f"name {path}.{member}"
            yield from _list_arguments(f"{path}.{member}", getattr(cls, member, None))


def list_python_names() -> Iterator[str]:
    for module_name, names in MODULES.items():
        module = import_module(module_name)
        for name in names or module.__all__:
            if (value := getattr(module, name, None)) is None:
                continue
            path = f"{module_name}.{name}"
            yield f"name {path}"
            if inspect.isclass(value) or inspect.isfunction(value):
                yield from _list_arguments(path, value)
            if inspect.isclass(value):
                yield from _list_members(path, value)


# ---- Commands and configuration --------------------------------------------------------------------------


def _list_command(command, path: str) -> Iterator[str]:
    yield f"command {path}"
    for parameter in command.params:
        for option in [*parameter.opts, *parameter.secondary_opts]:
            yield f"flag {path} {option if option.startswith('-') else parameter.name}"
    for name, child in getattr(command, "commands", {}).items():
        yield from _list_command(child, f"{path} {name}")


def list_commands() -> Iterator[str]:
    yield from _list_command(typer.main.get_command(app), "raftstorage")
    node_help = subprocess.check_output([sys.executable, "-m", "raftstorage.node", "--help"], text=True)
    yield from (f"flag raftstorage.node {flag}" for flag in re.findall(r"--[a-z][a-z-]+", node_help))


def list_client_options() -> Iterator[str]:
    component = ElementTree.parse(Path(client.__file__).with_name("component.xml"))  # noqa: S314 - our own file
    yield from (f"zconfig {each.get('name')}" for each in component.iter() if each.tag in ("key", "multikey"))
    yield from (f"uri {name}" for name in OPTIONS)


def list_chart_values(value: object, path: str = "values") -> Iterator[str]:
    yield f"value {path}"
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from list_chart_values(inner, f"{path}.{key}")


def list_metrics() -> list[str]:
    """Return the metrics of a real node and its client, after one commit."""
    with (
        LocalCluster(1, start_timeout=120) as cluster,
        closing(ZODB.DB(client.ClientStorage(cluster.addresses))) as db,
    ):
        with db.transaction() as connection:
            connection.root()["value"] = 1
        with urllib.request.urlopen(f"http://{cluster.metrics_address(0)}/metrics") as response:
            of_node = re.findall(r"^# TYPE (raftstorage\S+)", response.read().decode(), re.MULTILINE)
        of_client = [metric.name for metric in REGISTRY.collect() if metric.name.startswith("raftstorage")]
    rows = [f"node-metric {name}" for name in of_node if not name.endswith("_created")]
    return rows + [f"client-metric {name}" for name in of_client]


def list_names(chart_values: str) -> set[str]:
    """Return all rows of the installed release. `chart_values` is the text of that release's CHART_VALUES."""
    values = list_chart_values(yaml.safe_load(chart_values))
    return {*list_python_names(), *list_commands(), *list_client_options(), *values, *list_metrics()}


# ---- Compatibility ---------------------------------------------------------------------------------------


def _is_offered(row: str, offered: set[str]) -> bool:
    if row in offered:
        return True
    if (argument := _ARGUMENT_ROW.fullmatch(row)) is None:
        return False
    path, stars, name, _ = argument.groups()
    if not stars:  # it may have gained a default
        return f"argument {path}({name}=)" in offered
    if not name.strip("_"):  # arguments that were ignored may now have names
        return f"name {path}" in offered
    return any(re.fullmatch(rf"argument {re.escape(f'{path}({stars}')}\w+\)", each) for each in offered)


def find_missing(released: Iterable[str], offered: set[str]) -> list[str]:
    """Return the released rows for which a program would fail with the rows `offered`."""
    return [row for row in released if not _is_offered(row, offered)]


def read_released_names() -> list[str]:
    return NAMES_FILE.read_text().splitlines()


def select_mentioned(rows: Iterable[str], markdown: str) -> set[str]:
    """Return the rows whose name is code or a member's heading. An argument counts by the name of its function."""
    code = re.findall(r"(?ms)^ *```.*?^ *```|`[^`\n]+`|^#+ [\w.]+$", markdown)
    words = set(re.findall(r"\w+", " ".join(code)))
    return {row for row in rows if words.issuperset(re.findall(r"\w+", _get_path(row).rpartition(".")[2]))}


def omit_members(rows: Collection[str]) -> set[str]:
    """Return the rows without the members and arguments of a name that is among them."""
    owners = {_get_path(row) for row in rows if row.startswith("name ")}
    return {row for row in rows if not any(f" {owner}{sign}" in row for owner in owners for sign in ".(")}


def _get_path(row: str) -> str:
    return row.partition("(")[0].rpartition(" ")[2]


def replace_released_names(rows: Iterable[str]) -> None:
    NAMES_FILE.write_text("".join(f"{row}\n" for row in sorted(rows)))


if __name__ == "__main__":
    print(*sorted(list_names((Path(__file__).parents[2] / CHART_VALUES).read_text())), sep="\n")
