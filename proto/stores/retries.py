"""How long the requests to a bucket are retried.

A request to a bucket that is known to work is retried until RETRY_POLICY's time is up. A request to any other
bucket fails within seconds, because the endpoint may be wrong, or because the job has just waited in vain.

A listing's duration says nothing about that, because a versioned bucket may scan millions of delete markers for
one page. A cheap request decides whether the bucket works, before a listing and while the listing is awaited.

obstore retries most errors itself, and only obstore can repeat a part of a streamed upload. `Backoff` is for the
rest: a reset during a conditional PUT or a deletion, an interrupted listing, and an error inside a status 200.
"""

from __future__ import annotations

import math
import random
import time
from collections.abc import Hashable
from datetime import timedelta
from functools import cache

#: Request timeout in seconds, total retry timeout in seconds, and maximum retries. obstore may start its retries
#: just before `Backoff`'s time is up, so a request can take two retry timeouts and one request timeout. That must
#: be less than the silence for which a node kills a job.
RETRY_POLICY = (120, 150, 10_000)
SHORT_RETRY_POLICY = (15, 15, 3)
#: The request timeout for a page of a listing, and the interval of the cheap requests during that time.
LISTING_TIMEOUT_SECONDS, LISTING_CHECK_SECONDS = 3600.0, 10.0
#: A listing's first page that takes this long is requested again, because only its connection may have stalled.
LISTING_STALL_SECONDS = 120.0
#: A deletion is retried only briefly. See `Store.remove`.
DELETION_RETRY_SECONDS = 5.0
#: Each pause is random, between the minimum and BACKOFF_FACTOR times the previous pause. With a factor of 2, the
#: pauses would not grow, and the requests of a window would keep a store throttled.
MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS, BACKOFF_FACTOR = 0.25, 10.0, 4


class Health:
    """What this process has learned about a bucket. Threads may share it."""

    def __init__(self) -> None:
        self._has_responded = False
        self._down_until = -math.inf
        #: The warnings about the bucket that have been logged.
        self.warnings: set[str] = set()

    @property
    def is_working(self) -> bool:
        return self._has_responded and time.monotonic() >= self._down_until

    def record_response(self) -> None:
        """Record that the endpoint is an object store, even if it has failed the request."""
        self._has_responded = True

    def record_success(self) -> None:
        self._has_responded, self._down_until = True, -math.inf

    def record_outage(self) -> None:
        """Let requests fail quickly for a while, so that a job does not wait again at each of its next steps."""
        self._down_until = time.monotonic() + RETRY_POLICY[1]


@cache
def get_health(bucket: Hashable) -> Health:
    """Return the record that all stores in a bucket share. A job opens a store for each database."""
    return Health()


class StallRetry:
    """The one repetition that a listing gets for a stalled page. Its later slow pages are awaited."""

    _is_used = False

    def try_use(self, waited_seconds: float) -> bool:
        """Return whether to repeat a request that has had no response for `waited_seconds`."""
        if self._is_used or waited_seconds < LISTING_STALL_SECONDS:
            return False
        self._is_used = True
        return True


def create_backoff_config() -> dict[str, object]:
    """Return obstore's settings for the same pauses as those of `Backoff`."""
    return {
        "init_backoff": timedelta(seconds=MIN_BACKOFF_SECONDS),
        "max_backoff": timedelta(seconds=MAX_BACKOFF_SECONDS),
        "base": BACKOFF_FACTOR,
    }


class Backoff:
    """The pauses between the attempts of one request. `max_seconds` replaces RETRY_POLICY's retry timeout."""

    def __init__(self, health: Health, max_seconds: float | None = None) -> None:
        self._health = health
        self._max_seconds = max_seconds
        self._failing_since = math.inf
        self._pause = MIN_BACKOFF_SECONDS

    def wait(self, attempt_seconds: float) -> bool:
        """Pause after an attempt that has failed in `attempt_seconds`. Returns False if no retry may follow."""
        if not self._health.is_working:
            return False
        now = time.monotonic()
        self._failing_since = min(self._failing_since, now - attempt_seconds)
        remaining = self._failing_since + (self._max_seconds or RETRY_POLICY[1]) - now
        if remaining <= 0:
            if self._max_seconds is None:
                self._health.record_outage()
            return False
        time.sleep(min(self._pause, remaining))
        longest = self._pause * BACKOFF_FACTOR
        self._pause = min(random.uniform(MIN_BACKOFF_SECONDS, longest), MAX_BACKOFF_SECONDS)
        return True
