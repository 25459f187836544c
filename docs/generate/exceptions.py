"""The exceptions reference, from the exception classes that the public packages export."""

from __future__ import annotations

import inspect

from raftstorage.client.zodb.fallback import exceptions as fallbacks
from transaction.interfaces import TransientError

from .markdown import code, format_docstring, table
from .python_api import PACKAGES, exported_objects, format_aliases, is_exception

INTRODUCTION = """\
An error that is safe to retry is a subclass of `transaction.interfaces.TransientError`: nothing was committed, so
abort the transaction and run it again. Retry loops and Zope's publisher do this automatically. Other errors are
not retried automatically. Their cause usually has to be fixed first.

**Never simply repeat a transaction after [`CommitOutcomeUnknown`](#commitoutcomeunknown).** It may have been
committed."""
#: Advice for the errors for which "is it a TransientError?" is not the complete answer.
RETRY_ADVICE = {
    "ClusterError": "Depends on the subclass",
    "CommitOutcomeUnknown": "No: it could commit twice",
    "QuotaExceeded": "After freeing space or raising the quota",
    "StorageFull": "After freeing disk space",
}


def render() -> list[str]:
    rows, details = [], []
    for package in PACKAGES:
        for name, (error, aliases) in exported_objects(package).items():
            if not is_exception(error):
                continue
            # ZODB's classes are described by our fallbacks, so that the page does not depend on ZODB's version.
            docstring = getattr(fallbacks, name, error).__doc__
            retry = RETRY_ADVICE.get(name, "Yes" if issubclass(error, TransientError) else "No")
            rows.append((f"[`{name}`](#{name.lower()})", retry, inspect.cleandoc(docstring).partition("\n\n")[0]))
            bases = ", ".join(code(base.__name__) for base in getattr(fallbacks, name, error).__bases__)
            origin = f"Import from `{package.__name__}`. Subclass of {bases}."
            details += [f"## {name}", origin, format_docstring(docstring), format_aliases(aliases)]
    return ["# Exceptions", INTRODUCTION, table(("Exception", "Safe to retry", "Meaning"), rows), *details]
