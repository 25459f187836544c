"""Rate limiting for snapshot transfers."""

from __future__ import annotations

import asyncio


class RateLimiter:
    """A token bucket that allows `rate` bytes per second on average, and bursts of `burst` bytes.

    A rate of 0 means no limit. The token balance may go negative: a request of any size is accepted, and waits
    until the balance is repaid. Tasks that share the bucket are therefore served in order.
    """

    def __init__(self, rate: float, burst: float) -> None:
        if rate < 0 or burst < 0:
            raise ValueError("rate and burst must not be negative")
        self._rate = rate
        self._burst = burst
        self._tokens = burst
        self._last: float | None = None

    def take(self, amount: int, now: float) -> float:
        """Consume `amount` bytes at time `now`, and return the number of seconds to wait before sending them."""
        if not self._rate:
            return 0.0
        if self._last is not None and now > self._last:
            self._tokens = min(self._burst, self._tokens + (now - self._last) * self._rate)
        self._last = now if self._last is None else max(now, self._last)
        self._tokens -= amount
        return max(0.0, -self._tokens / self._rate)

    async def wait(self, amount: int) -> None:
        """Wait until `amount` bytes may be sent. This always yields to the event loop."""
        await asyncio.sleep(self.take(amount, asyncio.get_running_loop().time()))
