"""Brings a mirror up to date.

The rule: a generation continues only if it is a proven earlier state of the source, and the source still has every
change since then, and the decoder is the same. Otherwise a new generation is built beside it.
`_find_rebuild_reason` checks this before each round. SourceChanged or CodecChanged is raised if it stops being
true during the round.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, closing, nullcontext
from functools import partial
from typing import NamedTuple

from raftstorage.client.backup.archive import RolledBack
from raftstorage.client.backup.segment import TransactionHeader
from raftstorage.client.backup.stores import Missing
from raftstorage.client.errors import EmbeddedError
from raftstorage.ops.mirror.decoder import CodecChanged, Decoder
from raftstorage.ops.mirror.dialect import TargetUnavailable
from raftstorage.ops.mirror.installation import NEW_TARGET_ADVICE
from raftstorage.ops.mirror.progress import Progress
from raftstorage.ops.mirror.sources import GapInHistory, Record, Source, SourceChanged, SourceState, open_source
from raftstorage.ops.mirror.target import Target, open_target
from raftstorage.ops.mirror.writer import RowWriter
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.output.progress import track_bytes
from raftstorage.ops.retries import Failure, run_rounds
from raftstorage.proto.epochs import Ancestry, compare
from raftstorage.proto.tids import Z64
from transaction.interfaces import TransientError

POLL_SECONDS = 1.0
BACKOFF_SECONDS = 0.5, 30.0
#: A run gives up after this many attempts, unless it follows and has opened its source and target once.
MAX_ATTEMPTS = 3
#: After these errors, a round with new connections may succeed. A backup's segments go Missing when they merge.
_TRANSIENT = SourceChanged, CodecChanged, TargetUnavailable, TransientError, EmbeddedError, Missing, RolledBack


class Result(NamedTuple):
    """The mirror's last transaction, how many transactions a round has copied, and how many rows have errors."""

    tid: bytes
    transactions: int
    errors: int


class _Round:
    """Copies one state of the source."""

    def __init__(self, source: Source, target: Target, decoder: Decoder, report: Callable[[str], object]) -> None:
        self._source = source
        self._target = target
        self._decoder = decoder
        self._report = report
        target.load_progress()
        self._state: SourceState = source.read_state(target.progress.position.last_tid)
        self.transactions = 0

    def run(self, *, shows_progress: bool) -> bool:
        """Return whether the mirror has changed."""
        self._require_same_database()
        progress = self._target.progress
        is_current = progress.position == self._state.position and progress.decoder == self._decoder.release
        if progress.is_visible and is_current:
            return False
        if reason := self._find_rebuild_reason():
            self._begin_generation(reason)
        try:
            self._copy_changes(shows_progress)
        except GapInHistory as error:
            self._begin_generation(str(error))
            raise
        self._finish()
        return True

    def _require_same_database(self) -> None:
        progress = self._target.progress
        if not progress.timeline_ids or progress.is_copy_of(self._state.timeline_ids, self._state.position):
            return
        raise CommandError(
            f"cannot update {self._target.name}: it mirrors another database, or the original of a restored one. "
            f"Nothing was changed. Check --cluster. {NEW_TARGET_ADVICE} for a new mirror",
            2,
        )

    def _find_rebuild_reason(self) -> str:
        progress = self._target.progress
        if progress.position.last_tid == Z64:
            return "it is empty"
        if progress.decoder != self._decoder.release:
            return (
                f"its JSON was made by {progress.decoder or 'an earlier release'}, not by {self._decoder.release}"
            )
        if (
            compare(progress.position, self._state.position, self._source.find_transaction)
            is not Ancestry.ANCESTOR
        ):
            return "the source was rolled back, or cannot show that it has the mirror's last transaction"
        if self._state.packed > max(progress.position.last_tid, progress.packed):
            return "a pack has removed transactions that it had not copied yet"
        return ""

    def _begin_generation(self, reason: str) -> None:
        if self._target.progress.position.last_tid != Z64:
            self._report(f"rebuilding the mirror, because {reason}. Queries see the old rows meanwhile")
        self._state = self._source.read_state(Z64)
        progress = Progress(
            generation=self._target.progress.generation + 1,
            timeline_ids=self._state.timeline_ids,
            packed=self._state.packed,
            decoder=self._decoder.release,
        )
        self._target.commit(progress)

    def _copy_changes(self, shows_progress: bool) -> None:
        is_build = not self._target.progress.is_visible
        total = max(self._source.measure_size() - self._target.measure_size(), 0) if is_build else None
        writer = RowWriter(self._target, self._decoder)
        last = self._target.progress.position.last_tid
        unreported_bytes = 0
        with track_bytes("copying", total) if shows_progress or is_build else nullcontext(int) as advance:
            for change in self._source.read_changes(last, allows_gaps=is_build):
                if isinstance(change, Record):
                    writer.add_record(change)
                    unreported_bytes += len(change.data or b"") + (change.blob_size or 0)
                elif isinstance(change, TransactionHeader):
                    writer.end_transaction()
                    if writer.has_flushed:
                        self._commit_up_to(last, writer)
                    writer.begin_transaction(change)
                    last = change.tid
                    self.transactions += 1
                else:
                    writer.drop_garbage(change)
                if unreported_bytes >> 20:
                    advance(unreported_bytes)
                    unreported_bytes = 0
            writer.end_transaction()
            self._commit_up_to(self._state.position.last_tid, writer)

    def _commit_up_to(self, tid: bytes, writer: RowWriter) -> None:
        writer.flush()
        writer.has_flushed = False
        progress = self._target.progress
        position = self._state.position.at(tid, progress.position.pack_steps)
        self._target.commit(progress._replace(position=position, timeline_ids=self._state.timeline_ids))

    def _finish(self) -> None:
        """Drop what the source's packs have collected, and show the generation."""
        before = self._target.progress
        after = before._replace(is_visible=True)
        if not before.is_visible:
            self._target.update_statistics()
            self._target.commit(before)
        if not self._state.is_collecting:  # each batch of garbage would otherwise cost a walk of all references
            if before.position.pack_steps != self._state.position.pack_steps:
                self._drop_collected()
            after = after._replace(position=self._state.position)
        if after != before:
            self._target.commit(after)

    def _drop_collected(self) -> None:
        with closing(self._target.list_unreachable()) as unreachable:
            for oids in self._source.find_collected(unreachable):
                if oids:
                    self._target.delete_objects(oids)
                    self._target.commit(self._target.progress)


def _is_copy_of(source: Source, progress: Progress) -> bool:
    state = source.read_state(progress.position.last_tid)
    return progress.is_copy_of(state.timeline_ids, state.position)


class MirrorJob:
    """Mirrors the database at `source` into `target`. `report` receives messages for the operator."""

    def __init__(self, source: str, target: str, wait_timeout: float, report: Callable[[str], object]) -> None:
        self._source_location = source
        self._target_location = target
        self._wait_timeout = wait_timeout
        self._report = report
        self._rounds: Iterator[Result] | None = None
        self._resources = ExitStack()
        self._has_connected = False

    def run(self, *, follows: bool) -> Iterator[Result]:
        """Yield the result of each round. Once a follower has connected, it retries for as long as it runs."""
        failures = 0
        with self._resources:
            for outcome in run_rounds(self._run_round, _TRANSIENT, BACKOFF_SECONDS):
                if isinstance(outcome, Failure):
                    failures += 1
                    if failures == MAX_ATTEMPTS and not (follows and self._has_connected):
                        raise CommandError(f"{outcome.error}. The next run continues where this run has stopped")
                    if outcome.is_new:
                        self._report(f"warning: {outcome.error}. Trying again")
                    continue
                yield outcome
                if not follows:
                    return
                time.sleep(POLL_SECONDS)

    def _run_round(self) -> Result:
        """Run a round. A failure closes all connections, which discards the uncommitted rows."""
        if self._rounds is None:
            self._rounds = self._resources.enter_context(closing(self._connect_and_copy()))
        try:
            return next(self._rounds)
        except BaseException:
            self._rounds = None
            self._resources.close()
            raise

    def _connect_and_copy(self) -> Generator[Result, None, None]:
        with (
            open_source(self._source_location, self._wait_timeout) as source,
            open_target(self._target_location, partial(_is_copy_of, source)) as target,
            closing(Decoder()) as decoder,
        ):
            self._has_connected = True
            errors = None
            while True:
                copy = _Round(source, target, decoder, self._report)
                if copy.run(shows_progress=errors is None) or errors is None:
                    errors = target.count_errors()
                yield Result(target.progress.position.last_tid, copy.transactions, errors)
