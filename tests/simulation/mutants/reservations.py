"""Mutants of the leader's reservation queue."""

from __future__ import annotations

from contextlib import AbstractContextManager
from unittest import mock

from raftstorage.node.transactions.reservations import ReservationQueue


def lets_votes_pass_reservations() -> AbstractContextManager[object]:
    return mock.patch.object(ReservationQueue, "blocks", lambda self, txn, ticket: False)


def grants_objects_that_a_vote_has_locked() -> AbstractContextManager[object]:
    return mock.patch.object(ReservationQueue, "_is_being_written", lambda self, oids: False)


def never_expires_reservations() -> AbstractContextManager[object]:
    return mock.patch.object(ReservationQueue, "tick", lambda self, now: None)


RESERVATION_MUTANTS = [
    lets_votes_pass_reservations,
    grants_objects_that_a_vote_has_locked,
    never_expires_reservations,
]
