"""The log of denied calls."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

log = logging.getLogger("raftstorage.node.rpc.auth")  # operators filter denials by this name

#: Each line is logged once in this time.
DENIAL_LOG_INTERVAL_SECONDS = 60.0
#: The most lines that are logged in that time: in all, and for one caller, which must not hide the other callers.
MAX_LOGGED_DENIALS, MAX_LOGGED_DENIALS_PER_CALLER = 50, 10


class DenialLog:
    """Logs denied calls with a rate limit. The next line that is logged counts the calls that were left out."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        #: The time at which each (caller, line) was logged, oldest first.
        self._logged: dict[tuple[str, str], float] = {}
        self._omitted = 0

    def record(self, host: str, name: str, reason: str) -> None:
        """Log a denied call from `host`. `name` is the caller's name, or empty if it is not authenticated."""
        now, caller, line = self._clock(), name or host, f"refused {host}: {reason}"
        self._logged = {key: at for key, at in self._logged.items() if now - at <= DENIAL_LOG_INTERVAL_SECONDS}
        if (
            (caller, line) in self._logged
            or len(self._logged) >= MAX_LOGGED_DENIALS
            or sum(other == caller for other, _ in self._logged) >= MAX_LOGGED_DENIALS_PER_CALLER
        ):
            self._omitted += 1
            return
        self._logged[caller, line] = now
        omitted, self._omitted = self._omitted, 0
        log.warning("%s", line, extra=({"by": name} if name else {}) | ({"omitted": omitted} if omitted else {}))
