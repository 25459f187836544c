"""What is known about the classes that take part in a commit. A subclass inherits none of these traits."""

from __future__ import annotations

import enum
from typing import Any


class ClassTrait(enum.Enum):
    HOLDS_NO_LOCK = "a data manager that holds no lock between `tpc_begin` and `tpc_finish`"
    FINISHES_WITHOUT_EFFECT = "a data manager whose `tpc_finish` has no effect outside the transaction"
    CANNOT_FAIL_VOTE = "a data manager whose `tpc_vote` never raises"
    SEPARATES_CONNECTIONS = "a database's adapter that keeps the commit of each connection separately"
    ONLY_TRANSFORMS_RECORDS = "a storage wrapper that keeps no state during a commit"


#: By module and class name. Mail can fail its vote, in which it connects to its server.
_TRAITS: dict[tuple[str, str], tuple[ClassTrait, ...]] = {
    ("Products.CMFCore.indexing", "QueueTM"): (
        ClassTrait.HOLDS_NO_LOCK,
        ClassTrait.FINISHES_WITHOUT_EFFECT,
        ClassTrait.CANNOT_FAIL_VOTE,
    ),
    ("repoze.sendmail.delivery", "MailDataManager"): (ClassTrait.HOLDS_NO_LOCK,),
    ("zope.sendmail.delivery", "MailDataManager"): (ClassTrait.HOLDS_NO_LOCK,),
    ("raftstorage.client.storage.guards", "_LaterChangeVeto"): (ClassTrait.FINISHES_WITHOUT_EFFECT,),
    ("ZODB.mvccadapter", "MVCCAdapter"): (ClassTrait.SEPARATES_CONNECTIONS,),
    ("raftstorage.client.objects.mvcc", "SnapshotManager"): (ClassTrait.SEPARATES_CONNECTIONS,),
    ("zc.zlibstorage", "ZlibStorage"): (ClassTrait.ONLY_TRANSFORMS_RECORDS,),
    ("ZODB.tests.hexstorage", "HexStorage"): (ClassTrait.ONLY_TRANSFORMS_RECORDS,),
}


def name_class(instance: object) -> tuple[str, str]:
    """Return the module and the name of an object's class."""
    return type(instance).__module__, type(instance).__qualname__


def has_trait(instance: object, trait: ClassTrait) -> bool:
    return trait in _TRAITS.get(name_class(instance), ())


def find_own_storage(adapter: Any) -> Any:
    """Return the storage behind an MVCC adapter if it is ours, or a wrapper that forwards to ours. Else None."""
    storage = getattr(adapter, "_storage", None)
    return storage if getattr(storage, "_is_raftstorage", False) else None
