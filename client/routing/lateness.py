"""The rule that says when a replica is late, without any I/O. It only chooses readers and witnesses.

A replica that keeps a read waiting is pinged. Its *delay* is how long it then stays silent. A slow blob store, a
long read or a large response causes no delay: the node answers the ping, reports that it is working, or keeps
sending.

    A replica is late if its recent delay is at least 0.1 s plus twice the delay of the best replica.

The comparison keeps reads where they are if all replicas are distant or overloaded, because moving would only add
load. The best replica's delay is the whole round trip of a slow ping, even if the replica keeps sending: on a slow
link, its data also delays the other replicas' answers. Delays are counted in ticks of the client's timer, so a
stall of the client is not held against a replica.

A replica stays late until it has answered promptly for 3 s. If its reads had to leave the client's zone, one
prompt answer is enough, unless the replica is *flapping*: it became late within 0.5 s of its previous recovery.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Container
from dataclasses import dataclass, field

from raftstorage.client.routing.balancer import Replica, ReplicaTable

TICK_SECONDS = 0.02
#: A replica is late at a delay of MIN_LATE_TICKS plus LATE_FACTOR times the delay of the best replica. That is
#: also the minimum interval between its pings, so a slow cluster gets fewer pings.
MIN_LATE_TICKS, LATE_FACTOR = 5, 2
#: At this delay of one replica, the other replicas are pinged for comparison.
COMPARE_AFTER_TICKS = 2
#: A delay counts against its replica until a ping is answered this much later, unless reads have to leave the
#: client's zone meanwhile, which makes every one of them slow.
RECENT_SECONDS = 3.0
#: A replica that is late again this soon after it has recovered is flapping. Every stall keeps a read waiting, so
#: returning to such a replica gains little or nothing.
MIN_RECOVERY_SECONDS = 0.5
#: The best replica is judged by its longest delay in this time. A replica that is prompt only because reads have
#: left it would otherwise make the others late, and take over all their load.
BASELINE_SECONDS = 15.0
#: A late replica is pinged this often while reads avoid it.
RECHECK_SECONDS = 1.0
#: On a slow link, a message arrives in bursts of at most this size, such as TLS records. The interval between them
#: is remembered for this long, and does not count as silence.
MAX_BURST_BYTES, BURST_MEMORY_SECONDS = 128 << 10, 600.0


class _Samples:
    """The durations that were recorded in the last BASELINE_SECONDS.

    Invariant: times increase and durations decrease along `_samples`, because a duration that a later one equals
    or exceeds can never be the longest again.
    """

    def __init__(self) -> None:
        self._samples: deque[tuple[float, int]] = deque()

    def add(self, now: float, ticks: int) -> None:
        while self._samples and self._samples[-1][1] <= ticks:
            self._samples.pop()
        self._samples.append((now, ticks))
        while now - self._samples[0][0] > BASELINE_SECONDS:
            self._samples.popleft()

    def find_longest(self, since: float) -> int:
        return next((ticks for at, ticks in self._samples if at >= since), 0)


@dataclass(slots=True)
class _Traffic:
    """What a replica has sent, whether or not it was pinged.

    Attributes:
        response_count: `Replica.response_count` at the latest tick.
        partial_bytes: `Replica.partial_bytes()` at the latest tick.
        quiet_ticks: The ticks since either of those counters changed.
        gap_ticks: The longest interval between two bursts of one message, or 0 if none is remembered.
        gap_seen_at: When an interval of more than half of `gap_ticks` was last seen.
    """

    response_count: int = 0
    partial_bytes: int = 0
    quiet_ticks: int = 0
    gap_ticks: int = 0
    gap_seen_at: float = 0.0

    @property
    def excused_ticks(self) -> int:
        """How long a wait for the next burst may take before it counts as silence.

        Intervals vary, so this is almost twice the gap. A gap of one tick is a steady flow, and excuses nothing.
        """
        return max(0, 2 * (self.gap_ticks - 1))

    def tick(self, replica: Replica, now: float) -> None:
        partial_bytes = replica.partial_bytes()
        self.quiet_ticks += 1
        if now - self.gap_seen_at > BURST_MEMORY_SECONDS:
            self.gap_ticks = 0
        is_burst = self.partial_bytes > 0 and 0 < partial_bytes - self.partial_bytes <= MAX_BURST_BYTES
        if is_burst and self.quiet_ticks > self.gap_ticks / 2:
            self.gap_ticks = max(self.gap_ticks, self.quiet_ticks)
            self.gap_seen_at = now
        if partial_bytes != self.partial_bytes or replica.response_count != self.response_count:
            self.quiet_ticks = 0
        self.partial_bytes = partial_bytes
        self.response_count = replica.response_count


@dataclass(slots=True)
class _Ping:
    """An unanswered ping. Invariant: 0 <= silence <= longest_silence <= age. All durations are in ticks.

    Attributes:
        is_compared: True once the other replicas have been pinged for comparison, which happens once per ping.
        age: The ticks since the ping was sent.
        silence: The ticks since the ping or the replica's latest data, without the excused waits for a burst.
        longest_silence: The highest value that `silence` has had.
        presumed_silence: Stands for the wait of a direct stream that has timed out, which no tick has measured.
            It counts only until the ping is answered.
    """

    is_compared: bool
    age: int = 0
    silence: int = 0
    longest_silence: int = 0
    presumed_silence: int = 0

    @property
    def delay(self) -> int:
        return max(self.longest_silence, self.presumed_silence + self.silence)

    def tick(self, quiet_ticks: int, excused_ticks: int) -> None:
        self.age += 1
        if quiet_ticks == 0:
            self.silence = 0
        elif min(self.age, quiet_ticks) > excused_ticks:
            self.silence += 1
            self.longest_silence = max(self.longest_silence, self.silence)


@dataclass(slots=True)
class _Delays:
    """The measurements of one connected replica, in ticks. Invariant: `find_baseline` is at least `delay`.

    The best replica is therefore never late.

    Attributes:
        ping: The unanswered ping. A replica has at most one.
        pinged_at: When the latest ping was sent.
        recent: The longest of the `silences` that still count against the replica. Only an answer changes it, so
            time alone does not end lateness.
        recovered_at: When an answer last ended the replica's lateness.
        is_flapping: Whether the replica last became late within MIN_RECOVERY_SECONDS of `recovered_at`.
        silences: The longest silence of each answered ping.
        baselines: The same, except that a ping of at least MIN_LATE_TICKS counts with its whole round trip.
    """

    ping: _Ping | None = None
    pinged_at: float = -math.inf
    recent: int = 0
    recovered_at: float = -math.inf
    is_flapping: bool = False
    silences: _Samples = field(default_factory=_Samples)
    baselines: _Samples = field(default_factory=_Samples)
    traffic: _Traffic = field(default_factory=_Traffic)

    @property
    def delay(self) -> int:
        """The delay by which this replica is judged."""
        return max(self.recent, self.ping.delay if self.ping else 0)

    def find_baseline(self, since: float) -> int:
        """Return the delay with which the other replicas are compared, if this replica is the best."""
        return max(self.delay, self.ping.age if self.ping else 0, self.baselines.find_longest(since))

    def tick(self, replica: Replica, now: float, *, is_awaited: bool) -> None:
        self.traffic.tick(replica, now)
        if self.ping is not None:
            is_data_expected = is_awaited or self.traffic.partial_bytes > 0
            self.ping.tick(self.traffic.quiet_ticks, self.traffic.excused_ticks if is_data_expected else 0)

    def record_answer(self, now: float, *, counts_earlier: bool) -> None:
        """End the ping. Its delay continues to count. With `counts_earlier`, so do other recent delays."""
        if (ping := self.ping) is not None:
            self.ping = None
            self.silences.add(now, ping.longest_silence)
            self.baselines.add(now, ping.age if ping.age >= MIN_LATE_TICKS else ping.longest_silence)
            self.recent = ping.longest_silence
            if counts_earlier:
                self.recent = self.silences.find_longest(now - RECENT_SECONDS)


class LatenessMonitor:
    """Decides which replicas to ping, and sets `Replica.is_late`.

    Call `tick` every TICK_SECONDS while a read is waiting or `is_measuring` is true. `ping` must send a ping.
    Its answer must lead to `record_answer`, and the loss of a connection to `forget`. `report_late` is called
    whenever a replica becomes late.
    """

    def __init__(
        self,
        table: ReplicaTable,
        clock: Callable[[], float],
        ping: Callable[[Replica], None],
        report_late: Callable[[Replica], None],
    ) -> None:
        self._table, self._clock = table, clock
        self._send_ping, self._report_late = ping, report_late
        self._delays: dict[str, _Delays] = {}  # by address
        self._limit = MIN_LATE_TICKS  # the delay at which a replica is late, as of the latest `_judge`

    @property
    def is_measuring(self) -> bool:
        """Whether a ping is unanswered. Reads avoid a suspect replica anyway, so its ping does not count."""
        return any(delays.ping and not replica.suspect for replica, delays in self._list_connected())

    def tick(self, awaited: Container[str]) -> None:
        """Measure the silences. `awaited` has the addresses at which a read has waited since the previous tick."""
        now, connected, should_compare = self._clock(), self._list_connected(), False
        for replica, delays in connected:
            delays.tick(replica, now, is_awaited=replica.address in awaited)
            if (ping := delays.ping) and ping.silence >= COMPARE_AFTER_TICKS and not ping.is_compared:
                should_compare = ping.is_compared = True
        for replica, delays in connected:
            if replica.address in awaited and now - delays.pinged_at >= self._limit * TICK_SECONDS:
                self._ping(replica, delays)
            elif should_compare:
                self._ping(replica, delays, is_comparison=True)
        self._judge()

    def record_timeout(self, replica: Replica) -> None:
        """Record a timeout on a direct stream. The replica counts as delayed until it answers a ping."""
        for each, delays in self._list_connected():
            self._ping(each, delays, is_comparison=True)
            if each is replica and delays.ping is not None:
                delays.ping.presumed_silence = MIN_LATE_TICKS
        self._judge()

    def record_answer(self, replica: Replica) -> None:
        """Record the answer to a ping."""
        if (delays := self._delays.get(replica.address)) is not None:
            may_return_early = self._is_needed_in_zone(replica) and not delays.is_flapping
            was_late, is_first_delay = replica.is_late, delays.recent < self._limit
            delays.record_answer(self._clock(), counts_earlier=not may_return_early)
            self._judge()
            if was_late and not replica.is_late:
                delays.recovered_at = self._clock()
            if may_return_early and is_first_delay and replica.is_late:  # a stall may just have ended
                self._ping(replica, delays)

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

    def _is_needed_in_zone(self, replica: Replica) -> bool:
        """Return whether `replica` is in the client's zone, and no other replica there can take its reads."""
        if not self._table.zone or replica.in_other_zone:
            return False
        others = (each for each in self._table.connected() if each is not replica and not each.in_other_zone)
        return not any(each.is_prompt_reader for each in others)

    def _ping(self, replica: Replica, delays: _Delays, *, is_comparison: bool = False) -> None:
        if delays.ping is None:
            delays.ping = _Ping(is_compared=is_comparison)
            delays.pinged_at = self._clock()
            self._send_ping(replica)

    def _judge(self) -> None:
        """Apply the rule. A replica that takes no reads cannot be the best replica."""
        connected, since = self._list_connected(), self._clock() - BASELINE_SECONDS
        readers = (delays for replica, delays in connected if replica.weight and not replica.suspect)
        best = min((each.find_baseline(since) for each in readers), default=0)
        self._limit = MIN_LATE_TICKS + LATE_FACTOR * best
        for replica, delays in connected:
            was_late = replica.is_late
            replica.is_late = delays.delay >= self._limit
            if replica.is_late and not was_late:
                delays.is_flapping = self._clock() - delays.recovered_at < MIN_RECOVERY_SECONDS
                self._report_late(replica)
            elif was_late and not replica.is_late:  # its substitute may be distant
                self._table.reset_sticky_reader()

    def _list_connected(self) -> list[tuple[Replica, _Delays]]:
        known = self._delays
        return [
            (each, known.get(each.address) or known.setdefault(each.address, _Delays()))
            for each in self._table.connected()
        ]
