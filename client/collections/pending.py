"""The members that are added to a collection before the collection joins a database."""

from __future__ import annotations

from itertools import count
from typing import Any

from raftstorage.client.objects.records.index_state import state_of


class PendingMembers:
    """Adds to a list of pending members in constant time. The members have no oids or index entries yet.

    Args:
        members: The list, which is changed in place.
        automatic_key: The attribute that was declared with `auto`, if there is one.
    """

    def __init__(self, members: list[Any], automatic_key: str | None) -> None:
        self.members = members
        self._automatic_key = automatic_key
        self._identities: set[int] = set()
        self._keys: set[Any] = set()
        self._next_key = 1
        for member in members:
            self._record(member)

    def __contains__(self, member: object) -> bool:
        return id(member) in self._identities

    def add(self, member: Any) -> None:
        if member not in self:
            self._record(member)
            self.members.append(member)

    def unused_key(self) -> int:
        """Return a number that no member had as its key when the member was added."""
        start = max(self._next_key, len(self.members) + 1)
        self._next_key = next(number for number in count(start) if number not in self._keys)
        return self._next_key

    def _record(self, member: Any) -> None:
        if self._automatic_key is not None:
            self._keys.add(state_of(member).get(self._automatic_key))
        self._identities.add(id(member))
