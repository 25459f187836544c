"""Recognizes a commit whose steps a program has replaced, as its tests or a dry run do.

Such a step may fail or abort the transaction after its vote, so the vote must not commit it.
"""

from __future__ import annotations

from types import FunctionType, MethodType
from typing import Any

_TRANSACTION_STEPS = ("_commitResources",)
_PARTICIPANT_STEPS = ("tpc_vote", "tpc_finish")
#: The modules that define the original steps. A wrapper copies a function's name, but not its globals.
_STEP_MODULES = ("transaction._transaction", "ZODB.Connection", "ZODB.mvccadapter", "raftstorage.client.")


def has_original_steps(transaction: Any, *participants: Any) -> bool:
    """Return whether a transaction and its connections and storages have the steps that their classes came with.

    This finds a replacement on a class, on a subclass or on an instance.
    """
    for owner in (transaction, *participants):
        for name in _TRANSACTION_STEPS if owner is transaction else _PARTICIPANT_STEPS:
            step = getattr(owner, name, None)
            if type(step) is not MethodType or type(function := step.__func__) is not FunctionType:
                return False
            if function.__name__ != name or not function.__globals__.get("__name__", "").startswith(_STEP_MODULES):
                return False
    return True
