"""The Helm values reference, from the defaults and comments in the chart's values.yaml."""

from __future__ import annotations

import re

from docs.generate.markdown import ROOT, code, table

INTRODUCTION = """\
The settings of the chart in `helm/raftstorage`, with their defaults.
[Deploying on Kubernetes](../operations/kubernetes.md) explains how to use them."""
_ENTRY = re.compile(r"(?P<indent> *)(?P<key>\w+):(?P<value>.*?)(?: +# (?P<comment>.*))?")


def render() -> list[str]:
    rows: list[tuple[str, str, str]] = []
    path: list[str] = []
    comments: list[str] = []
    for line in (ROOT / "helm" / "raftstorage" / "values.yaml").read_text("utf-8").splitlines():
        if line.lstrip().startswith("#"):
            comments.append(line.lstrip(" #"))
        elif entry := _ENTRY.fullmatch(line):
            path[len(entry["indent"]) // 2 :] = [entry["key"]]
            value, description = entry["value"].strip(), " ".join([*comments, entry["comment"] or ""])
            if value and not description.strip():
                raise ValueError(f"values.yaml: {'.'.join(path)} has no description. Add a comment to it")
            if description.strip():
                rows.append((code(".".join(path)), code(value), description))
            comments = []
        elif line.strip():
            raise ValueError(f"values.yaml: cannot document {line!r}. Write each value on the line of its key")
    return ["# Helm values", INTRODUCTION, table(("Value", "Default", "Description"), rows)]
