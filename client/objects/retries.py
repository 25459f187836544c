"""The policy for retrying a transaction after a conflict or another transient error."""

from __future__ import annotations

import random

from raftstorage.client.errors import ClientDisconnected, StorageBusy
from raftstorage.client.zodb import POSException
from transaction.interfaces import TransientError

#: Default time limit for retries. Web clients and reverse proxies wait longer than this for a response.
DEFAULT_RETRY_TIMEOUT_SECONDS = 10.0
#: By default, at least this many attempts are made after conflicts, however long they take.
MIN_TRIES = 3
#: Upper bounds of the random delay before a retry. The bound doubles with each attempt, up to the maximum.
FIRST_DELAY_SECONDS, MAX_DELAY_SECONDS = 0.01, 0.64
#: The initial and maximum upper bound of the random delay before a retry after StorageBusy.
FIRST_BUSY_DELAY_SECONDS, MAX_BUSY_DELAY_SECONDS = 0.1, 1.6


class RetryPolicy:
    """Decides whether and when to retry one transaction. Call `next_delay` after each failed attempt.

    The policy does no I/O and reads no clock. If neither limit is given, it retries for
    DEFAULT_RETRY_TIMEOUT_SECONDS, but makes at least MIN_TRIES attempts after conflicts.

    Args:
        tries: The maximum number of attempts.
        timeout: Seconds after the start of the first attempt, beyond which no new attempt begins.
        now: The start time, on the same clock as later calls.
    """

    def __init__(self, tries: int | None, timeout: float | None, now: float) -> None:
        if tries is not None and tries < 1:
            raise ValueError(f"tries must be 1 or more, not {tries}")
        if timeout is not None and not timeout >= 0:
            raise ValueError(f"timeout must be 0 seconds or more, not {timeout}")
        self._max_tries = tries
        self._min_tries = MIN_TRIES if tries is None and timeout is None else 1
        self._timeout = DEFAULT_RETRY_TIMEOUT_SECONDS if tries is None and timeout is None else timeout
        self._started_at = now
        self._failed_tries = 0

    def next_delay(self, error: TransientError, now: float) -> float | None:
        """Return the seconds to wait before the next attempt, or None if the caller should raise `error`.

        When it returns None, it adds a note with the number and duration of the attempts to `error`.
        """
        self._failed_tries += 1
        is_busy = isinstance(error, StorageBusy)
        first = FIRST_BUSY_DELAY_SECONDS if is_busy else FIRST_DELAY_SECONDS
        limit = MAX_BUSY_DELAY_SECONDS if is_busy else MAX_DELAY_SECONDS
        longest = min(first * 2.0 ** min(self._failed_tries - 1, 10), limit)
        delay = longest * (1 + random.random()) / 2 if is_busy else longest * random.random()
        if self._should_retry(error, now + delay):
            return delay
        times = "once" if self._failed_tries == 1 else f"{self._failed_tries} times"
        note = f"the transaction was tried {times} in {now - self._started_at:.1f} s"
        if self._failed_tries > 1 and isinstance(error, POSException.ConflictError):
            note += ": too many other transactions are changing the same object"
            note += ". Increase `timeout` or `tries` to retry longer"
        error.add_note(note)
        return None

    def _should_retry(self, error: TransientError, retry_at: float) -> bool:
        if isinstance(error, ClientDisconnected) and not isinstance(error, StorageBusy):
            return False  # no node was reachable for the whole of the storage's own timeout
        if self._max_tries is not None and self._failed_tries >= self._max_tries:
            return False
        if self._timeout is None or retry_at - self._started_at < self._timeout:
            return True
        return self._failed_tries < self._min_tries and isinstance(error, POSException.ConflictError)
