"""The client options reference, and the keys of the ZConfig schema, from the table of client options."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from typing import Any
from xml.etree import ElementTree

from raftstorage import client
from raftstorage.client.config.options import OPTIONS

from docs.generate.markdown import ROOT, code, format_default, parse_section, table

INTRODUCTION = """\
A storage option can be an argument of `ClientStorage` or `raftstorage.client.open`, a query parameter of a
`raftstorage://` or `raftstorage+embedded://` URI, or a key of a `<raftstorage>` section in a ZConfig file.
[Using ZODB and Zope](../guide/zodb.md) has examples.

In URIs and ZConfig files, sizes accept the suffixes `KB`, `MB` and `GB`, and durations accept forms such as
`500ms` and `5m`. In every form, a boolean may be `yes`, `true`, `on` or `1`, or `no`, `false`, `off` or `0`. Other
strings are refused. An empty cell means that the option is not available in that form."""
SCHEMA = ROOT / "client" / "component.xml"


def render() -> list[str]:
    keys = _read_keys("client/component.xml")
    storage_rows = [
        (code(name), code(name) if name in OPTIONS else "", code(key) if key in keys else "", default, text)
        for name, default, text in _keyword_arguments(client.ClientStorage)
        for key in [name.replace("_", "-")]
    ]
    address_rows = [(code(key), text) for key, text in keys.items() if key.replace("-", "_") not in OPTIONS]
    ssl_rows = [(code(key), text) for key, text in _read_keys("client/ssl/component.xml").items()]
    return [
        "# Client options",
        INTRODUCTION,
        "## Storage options",
        table(("Argument", "URI parameter", "ZConfig key", "Default", "Description"), storage_rows),
        "`raftstorage.client.open` also accepts [database options](python-api.md#open).",
        "## Other ZConfig keys",
        table(("Key", "Description"), address_rows),
        "After `%import raftstorage.client.ssl`, an `<ssl>` section with these keys can replace `tls`:",
        table(("Key", "Description"), ssl_rows),
    ]


def render_schema() -> str:
    """Return the ZConfig schema, with a key for each option between its two marker comments."""
    keys = ""
    for name, parse in OPTIONS.items():
        datatype = "string" if parse is str else f"{parse.__module__}.{parse.__name__}"
        keys += f'    <key name="{name.replace("_", "-")}" datatype="{datatype}"/>\n'
    markers = r"(<!-- Generated .*?-->\n).*?(    <!-- End )"
    return re.sub(markers, rf"\1{keys}\2", SCHEMA.read_text("utf-8"), flags=re.DOTALL)


def _keyword_arguments(function: Any) -> Iterator[tuple[str, str, str]]:
    """Yield the name, default and description of each keyword-only argument."""
    descriptions = parse_section(function.__doc__, "Args")
    for name, parameter in inspect.signature(function).parameters.items():
        if parameter.kind is parameter.KEYWORD_ONLY:
            yield name, code(format_default(parameter.default)), descriptions[name]


def _read_keys(schema: str) -> dict[str, str]:
    """Return the description of each named key in a ZConfig schema."""
    elements = ElementTree.parse(ROOT / schema).iter()  # noqa: S314 (a file of this repository)
    return {
        each.attrib["name"]: each.findtext("description", "")
        for each in elements
        if each.tag in ("key", "multikey") and each.attrib["name"] != "+"
    }
