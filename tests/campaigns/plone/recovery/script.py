"""Runs undelete.py inside Plone, and reads its output."""

from __future__ import annotations

import contextlib
import io
import re
import runpy
from typing import Any

import transaction
from plone import api
from plone.dexterity.content import ASSIGNABLE_CACHE_KEY

ITEMS, ROLES, WORKFLOWS, PUBLIC, LOSSES = "Items", "Local roles", "The workflow", "Visible to", "Not recovered"
DEFAULT_PAGE = "The default page"


def run_undelete(app: Any, arguments: str) -> str:
    """Run the script in this process, and return its report or its refusal."""
    transaction.commit()
    output = io.StringIO()
    variables = dict(app.REQUEST.other)
    try:
        with contextlib.redirect_stdout(output):
            runpy.run_path("undelete.py")["main"](app, arguments.split())
    except SystemExit as refusal:
        output.write(str(refusal))
    finally:
        transaction.abort()
        vars(app.REQUEST).pop(ASSIGNABLE_CACHE_KEY, None)  # it has objects of the script's closed connection
        app.REQUEST.other = variables  # the catalog has cached the results of a preview there
    return output.getvalue()


def remove(item: Any) -> None:
    """Delete `item` in a transaction of its own."""
    transaction.commit()
    api.content.delete(item, check_linkintegrity=False)
    transaction.commit()


def preview_and_commit(app: Any, arguments: str) -> str:
    """Return the output with --commit, which must equal the preview. Only a reported commit may write."""
    transaction.commit()
    last = app._p_jar.db().lastTransaction()
    preview = run_undelete(app, arguments)
    assert app._p_jar.db().lastTransaction() == last, preview
    output = run_undelete(app, f"{arguments} --commit")
    assert output == preview.replace("Nothing was changed. To recover these items, add --commit", "Committed"), (
        output
    )
    assert (app._p_jar.db().lastTransaction() != last) == output.endswith("Committed.\n"), output
    return output


def read_section(output: str, heading: str) -> list[str]:
    """Return the lines below the heading that starts with `heading`."""
    found = re.search(rf"^{heading}.*:\n((?:  .*\n)+)", output, re.MULTILINE)
    return [line.strip() for line in found[1].splitlines() if line != "  nothing"] if found else []


def read_advice(output: str) -> str:
    """Return the last arguments that `output` recommends."""
    return re.findall("`(.*?)`", output)[-1]
