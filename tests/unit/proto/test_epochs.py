"""The comparison of a copy's position with its source."""

from __future__ import annotations

import pytest
from raftstorage.proto.epochs import (
    MAX_EPOCHS,
    UNRECORDED,
    Ancestry,
    Epoch,
    Position,
    Presence,
    compare,
    was_committed_separately,
)

ANCESTOR, ASSUMED, AHEAD, DIVERGED, UNKNOWN = Ancestry


def tid(number):
    return number.to_bytes(8, "big")


def position(last, pack_steps, *epochs):
    return Position(tid(last), pack_steps, tuple(Epoch(name, tid(start), *rest) for name, start, *rest in epochs))


A, B = (b"a", 0, 0), (b"b", 10, 1)
SOURCE = position(20, 2, A, B)
FORGETFUL = position(500, 2, *((b"%d" % number, 100 + number, 2) for number in range(MAX_EPOCHS)))

#: The copy, the source, and the results if the copy's last transaction is found, and if it may be packed.
CASES = {
    "same state": (SOURCE, SOURCE, ANCESTOR, ANCESTOR),
    "end of an epoch": (position(10, 1, A), SOURCE, ANCESTOR, ANCESTOR),
    "before the first epoch": (position(20, 2, B).at(tid(5)), SOURCE, ANCESTOR, ANCESTOR),
    "lost commit": (position(11, 1, A), SOURCE, DIVERGED, DIVERGED),
    "lost pack": (position(10, 2, A), SOURCE, DIVERGED, DIVERGED),
    "lost epoch": (position(10, 1, A, (b"x", 10, 0)), SOURCE, DIVERGED, DIVERGED),
    "lost first epoch": (position(10, 1, (b"x", 10, 0)), position(20, 0, (b"y", 10, 0)), DIVERGED, DIVERGED),
    "rolled forward": (position(15, 1, A), position(20, 1, A, (b"r", 10, 1, True)), ANCESTOR, UNKNOWN),
    "rolled forward without a pack": (
        position(15, 2, A),
        position(20, 1, A, (b"r", 10, 1, True)),
        DIVERGED,
        DIVERGED,
    ),
    "source lags": (SOURCE, SOURCE.at(tid(9)), AHEAD, AHEAD),
    "source lags by a pack": (SOURCE, SOURCE.at(tid(20)), AHEAD, AHEAD),
    "promoted while lagging": (position(9, 0, A), position(30, 2, A, B, (b"c", 8, 2)), DIVERGED, DIVERGED),
    "forgotten": (position(10, 1, A), FORGETFUL, ANCESTOR, UNKNOWN),
    "old copy": (Position().at(tid(15)), SOURCE, ANCESTOR, ASSUMED),
    "continued by an old job": (position(9, 0, A).at(tid(15)), SOURCE, ANCESTOR, ASSUMED),
    "continued after diverging": (position(11, 0, A).at(tid(15)), SOURCE, DIVERGED, DIVERGED),
    "old source": (SOURCE, position(30, 0), ANCESTOR, ASSUMED),
    "source fed by an old job": (SOURCE, position(30, 2, A, (UNRECORDED, 5, 0)), ANCESTOR, ASSUMED),
}


@pytest.mark.parametrize(("copy", "source", "if_found", "if_packed"), CASES.values(), ids=CASES)
def test_compare(copy, source, if_found, if_packed):
    assert compare(copy, source, lambda _: Presence.FOUND, is_same_timeline=True) is if_found
    assert compare(copy, source, lambda _: Presence.PACKED, is_same_timeline=True) is if_packed
    assert compare(copy, source, lambda _: Presence.MISSING, is_same_timeline=True) in (AHEAD, DIVERGED)
    assert compare(copy, source, lambda _: Presence.PACKED) is not ASSUMED


def test_the_history_is_bounded():
    longer = FORGETFUL.begin_epoch(b"new")
    assert longer.epochs == (*FORGETFUL.epochs[1:], Epoch(b"new", tid(500), 2))
    assert Position.from_message(longer.to_message()) == longer


@pytest.mark.parametrize(
    ("last", "pack_steps", "expected"),
    [
        (0, 0, position(0, 0, A)),
        (10, 1, position(10, 1, A)),
        (10, 2, position(10, 2, A, B)),
        (11, 0, position(11, 1, A, B)),
        (20, 2, SOURCE),
        (21, 2, position(21, 2, A, B, (UNRECORDED, 20, 2))),
        (20, 3, position(20, 3, A, B, (UNRECORDED, 20, 2))),
    ],
)
def test_a_copy_has_only_the_epochs_that_it_has_reached(last, pack_steps, expected):
    assert SOURCE.at(tid(last), pack_steps) == expected
    assert expected.at(tid(30), 9).epochs == (*expected.recorded.epochs, Epoch(UNRECORDED, *expected.recorded[:2]))
    assert expected.epoch_ids <= SOURCE.epoch_ids and expected.shares_epoch(SOURCE)


@pytest.mark.parametrize(
    ("epoch", "separate"),
    [((b"c", 10, 1), [11, 15]), (B, []), ((b"c", 10, 1, True), []), ((UNRECORDED, 10, 1), [])],
)
def test_transactions_are_separate_only_in_different_epochs_that_committed_them(epoch, separate):
    other = position(15, 1, A, epoch)
    assert [each for each in (10, 11, 15, 16) if was_committed_separately(SOURCE, other, tid(each))] == separate
