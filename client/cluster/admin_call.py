"""The loop that retries a call of the Admin service, for the catalog and for the commands that need the leader."""

from __future__ import annotations

import logging
import time
from abc import ABC, abstractmethod
from typing import Generic, NamedTuple, TypeVar

log = logging.getLogger(__name__)

T = TypeVar("T")

#: A call that finds no leader logs the reasons at this interval, so that a long timeout does not hide them.
REMIND_SECONDS = 30.0
#: How long a node may take to respond at first. The limit grows by the time that the call has already waited, so
#: that a slow node can use the whole timeout.
ATTEMPT_TIMEOUT_SECONDS = 5.0
#: The pause between two rounds doubles up to this bound.
MAX_PAUSE_SECONDS = 0.8


class FailedRound(NamedTuple):
    """Why no node has served a call in one round.

    Attributes:
        reasons: The nodes' addresses and failures.
        is_denied: All nodes have denied access.
        needs_pause: False if the round has ended by waiting for a node that may still respond.
    """

    reasons: str
    is_denied: bool = False
    needs_pause: bool = True


class AdminCall(ABC, Generic[T]):
    """One call, which is tried in rounds within one timeout. A subclass chooses the nodes and words the errors."""

    def __init__(self, timeout: float, first_pause_seconds: float) -> None:
        self._timeout = timeout
        self._deadline = time.monotonic() + timeout
        self._first_pause_seconds = first_pause_seconds

    def run(self) -> T:
        """Block until a round has a response, and return that response."""
        pause, was_denied = self._first_pause_seconds, False
        remind_at = time.monotonic() + REMIND_SECONDS
        while isinstance(result := self._try_round(), FailedRound):
            left = self._seconds_left
            # Require two denials in a row, because a node that is restarting can appear to deny access.
            if left <= 0 or (result.is_denied and was_denied and not self._may_have_changed()):
                raise self._create_error(result)
            was_denied = result.is_denied
            if time.monotonic() >= remind_at:
                remind_at = time.monotonic() + REMIND_SECONDS
                log.warning("still waiting for a leader (%s)", result.reasons)
            if result.needs_pause:  # poll, because the Admin service does not announce elections
                time.sleep(min(pause, left))
                pause = min(2 * pause, MAX_PAUSE_SECONDS)
        return result

    @property
    def _seconds_left(self) -> float:
        return self._deadline - time.monotonic()

    def _choose_attempt_seconds(self, minimum: float) -> float:
        """Return the time limit of a repeatable attempt that starts now. Near the deadline, it is `minimum`."""
        left = self._seconds_left
        return min(ATTEMPT_TIMEOUT_SECONDS + self._timeout - left, max(left, minimum))

    def _may_have_changed(self) -> bool:
        """Return whether a node has received a change, and its outcome is unknown."""
        return False

    @abstractmethod
    def _try_round(self) -> T | FailedRound:
        """Try the nodes once. Raise an error if no retry can help."""

    @abstractmethod
    def _create_error(self, last: FailedRound) -> Exception:
        """Return the error of a call that ends with the round `last`."""
