"""The rule that says when a replica is late, without any I/O. It only chooses readers and witnesses.

A replica that keeps a read waiting is pinged. Its *delay* is how long it then stays silent. A slow blob store, a
long read or a large response causes no delay: the node answers the ping, reports that it is working, or keeps
sending.

    A replica is late if its recent delay is at least 0.1 s plus twice the delay of the best replica.

The comparison keeps reads where they are if all replicas are distant or overloaded, because moving would only add
load. The best replica's delay is the whole round trip of a slow ping, even if the replica keeps sending: on a slow
link, its data also delays the other replicas' answers. Delays are counted in ticks of the client's timer, so a
stall of the client is not held against a replica.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container

from .balancer import Replica, ReplicaTable

TICK_SECONDS = 0.02
#: A replica is late at a delay of MIN_LATE_TICKS plus LATE_FACTOR times the delay of the best replica. That is
#: also the minimum interval between its pings, so a slow cluster gets fewer pings.
MIN_LATE_TICKS, LATE_FACTOR = 5, 2
#: At this delay of one replica, the other replicas are pinged for comparison.
COMPARE_AFTER_TICKS = 2
#: A delay counts against its replica until a ping is answered this much later.
RECENT_SECONDS = 3.0
#: The best replica is judged by its longest delay in this time. A replica that is prompt only because reads have
#: left it would otherwise make the others late, and take over all their load.
BASELINE_SECONDS = 15.0
#: A late replica is pinged this often while reads avoid it.
RECHECK_SECONDS = 1.0
#: On a slow link, a message arrives in bursts of at most this size, such as TLS records. The interval between them
#: is remembered for this long, and does not count as silence.
MAX_BURST_BYTES, BURST_MEMORY_SECONDS = 128 << 10, 600.0


class _Samples:
    """The durations that were recorded in the last BASELINE_SECONDS."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, int]] = deque()  # each time and duration that exceeds all later ones

    def add(self, now: float, ticks: int) -> None:
        while self._samples and self._samples[-1][1] <= ticks:
            self._samples.pop()
        self._samples.append((now, ticks))
        while now - self._samples[0][0] > BASELINE_SECONDS:
            self._samples.popleft()

    def find_longest(self, since: float) -> int:
        return next((ticks for at, ticks in self._samples if at >= since), 0)


class _Delays:
    """The measurements of one connected replica, in ticks."""

    def __init__(self) -> None:
        self.is_pinged = False  # whether a ping is unanswered
        self.is_compared = False  # whether the other replicas were pinged together with that ping, or after it
        self.pinged_at = -BASELINE_SECONDS
        self.silence = 0  # the current silence since the ping
        self.longest = 0  # the longest silence since the ping
        self.presumed = 0  # the delay to assume until the ping is answered
        self.recent = 0  # the longest delay in the RECENT_SECONDS before the latest answer
        self._round_trip = 0  # since the unanswered ping
        self._delays, self._baselines = _Samples(), _Samples()  # of the answered pings
        self._response_count = self._partial_bytes = 0  # the replica's counters at the previous tick
        self.waited = 0  # since the ping, or since the replica last sent something
        self._quiet = 0  # since the replica last sent something
        self._gap, self._gap_at = 0, 0.0  # the longest recent interval between two bursts

    @property
    def current(self) -> int:
        return max(self.longest, self.presumed + self.silence)

    def tick(self, replica: Replica, now: float, *, is_awaited: bool) -> None:
        partial_bytes, self._quiet, self.waited = replica.partial_bytes(), self._quiet + 1, self.waited + 1
        self._round_trip += self.is_pinged
        if now - self._gap_at > BURST_MEMORY_SECONDS:
            self._gap = 0
        is_burst = 0 < self._partial_bytes < partial_bytes <= self._partial_bytes + MAX_BURST_BYTES
        if is_burst and 2 * self._quiet > self._gap:
            self._gap, self._gap_at = max(self._gap, self._quiet), now
        has_sent = partial_bytes != self._partial_bytes or replica.response_count != self._response_count
        self._partial_bytes, self._response_count = partial_bytes, replica.response_count
        is_between_bursts = (is_awaited or partial_bytes > 0) and self.waited < 2 * self._gap - 1
        if has_sent:
            self.silence = self.waited = self._quiet = 0
        elif self.is_pinged and not is_between_bursts:
            self.silence += 1
            self.longest = max(self.longest, self.silence)

    def record_answer(self, now: float) -> None:
        self._delays.add(now, self.longest)
        self._baselines.add(now, self._round_trip if self._round_trip >= MIN_LATE_TICKS else self.longest)
        self.recent = self._delays.find_longest(now - RECENT_SECONDS)
        self.is_pinged, self.silence, self.longest, self.presumed, self._round_trip = False, 0, 0, 0, 0

    def find_baseline(self, since: float) -> int:
        """Return the delay with which the other replicas are compared, if this replica is the best."""
        return max(self.current, self.recent, self._round_trip, self._baselines.find_longest(since))


class LatenessMonitor:
    """Decides which replicas to ping, and sets `Replica.is_late`.

    Call `tick` every TICK_SECONDS while a read is waiting or `is_measuring` is true. `ping` must send a ping.
    Its answer must lead to `record_answer`, and the loss of a connection to `forget`.
    """

    def __init__(self, table: ReplicaTable, clock: Callable[[], float], ping: Callable[[Replica], None]) -> None:
        self._table, self._clock, self._send_ping = table, clock, ping
        self._delays: dict[str, _Delays] = {}  # by address
        self._limit = MIN_LATE_TICKS

    @property
    def is_measuring(self) -> bool:
        """Whether a ping is unanswered. Reads avoid a suspect replica anyway, so its ping does not count."""
        return any(delays.is_pinged and not replica.suspect for replica, delays in self._list_connected())

    def tick(self, awaited: Container[str]) -> None:
        """Measure the silences. `awaited` has the addresses at which a read has waited since the previous tick."""
        now, connected, should_compare = self._clock(), self._list_connected(), False
        for replica, delays in connected:
            delays.tick(replica, now, is_awaited=replica.address in awaited)
            if delays.silence >= COMPARE_AFTER_TICKS and not delays.is_compared:
                should_compare = delays.is_compared = True
        for replica, delays in connected:
            if replica.address in awaited and now - delays.pinged_at >= self._limit * TICK_SECONDS:
                self._ping(replica, delays)
            elif should_compare:
                self._ping(replica, delays, is_comparison=True)
        self._judge()

    def record_timeout(self, replica: Replica) -> None:
        """Record a timeout on a direct stream. The replica counts as delayed until it answers a ping."""
        for each, delays in self._list_connected():
            if each is replica:
                delays.presumed = MIN_LATE_TICKS
            self._ping(each, delays, is_comparison=True)
        self._judge()

    def record_answer(self, replica: Replica) -> None:
        """Record the answer to a ping."""
        if (delays := self._delays.get(replica.address)) is not None:
            delays.record_answer(self._clock())
            self._judge()

    def forget(self, replica: Replica) -> None:
        """Discard the measurements of a connection that was lost."""
        self._delays.pop(replica.address, None)
        replica.is_late = False

    def recheck(self) -> None:
        """Ping the late replicas that reads have avoided, so that no read has to test whether they are back."""
        if self._table.has_avoided_late:
            self._table.has_avoided_late = False
            for replica, delays in self._list_connected():
                if replica.is_late and self._clock() - delays.pinged_at >= RECHECK_SECONDS:
                    self._ping(replica, delays)

    def _ping(self, replica: Replica, delays: _Delays, *, is_comparison: bool = False) -> None:
        if not delays.is_pinged:
            delays.is_pinged, delays.is_compared, delays.pinged_at = True, is_comparison, self._clock()
            delays.waited = 0
            self._send_ping(replica)

    def _judge(self) -> None:
        """Apply the rule. A replica that takes no reads cannot be the best replica."""
        connected, since = self._list_connected(), self._clock() - BASELINE_SECONDS
        readers = (delays for replica, delays in connected if replica.weight and not replica.suspect)
        best = min((each.find_baseline(since) for each in readers), default=0)
        self._limit = MIN_LATE_TICKS + LATE_FACTOR * best
        for replica, delays in connected:
            replica.is_late = max(delays.current, delays.recent) >= self._limit

    def _list_connected(self) -> list[tuple[Replica, _Delays]]:
        known = self._delays
        return [
            (each, known.get(each.address) or known.setdefault(each.address, _Delays()))
            for each in self._table.connected()
        ]
