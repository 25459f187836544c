"""Finds the jobs of a database that are held back, for `status` and the metrics."""

from __future__ import annotations

from collections.abc import Iterator

from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.engine import Engine
from raftstorage.node.replica.database import DatabaseDriver
from raftstorage.node.rpc.auth import Caller
from raftstorage.node.service.writes.subscriber_names import redact
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.admin_pb2 import DelayedJob, UpkeepState
from raftstorage.proto.delays import ALL_JOBS, MAX_DELAY_SECONDS
from raftstorage.proto.settings.upkeep import BACKUP, IDLE_STATE, OFFLOAD, PACK, PRUNE
from raftstorage.proto.tids import next_tid, tid_to_seconds


def find_delayed_jobs(
    driver: DatabaseDriver, packing: pb.PackState, trusted_lag: float, caller: Caller
) -> Iterator[DelayedJob]:
    """Yield the jobs that are held back. `trusted_lag` is how far the trusted time is behind the clock."""
    if trusted_lag > MAX_DELAY_SECONDS:
        is_advisory = not _has_deleting_job(driver.databases)
        yield DelayedJob(job=ALL_JOBS, cause=pb.Delay.TRUSTED_TIME, seconds=trusted_lag, is_advisory=is_advisory)
    engine = driver.engine
    delay, role = engine.state.periods.pack_delay, engine.site_role
    # A pack skips a finished copy by design, until the copy's first commit.
    is_finished = delay.cause == pb.Delay.UNFINISHED_COPY and not engine.filled_tid
    is_resolved = is_finished and not engine.is_unchanged_copy
    if delay.cause and not (is_resolved or role.replication_id or role.is_fenced):  # only the primary site packs
        yield DelayedJob(job=PACK, cause=delay.cause, seconds=delay.seconds, is_advisory=is_finished)
    awaited = {each.name for each in packing.awaited_subscribers}
    for each in engine.subscriptions.by_name.values():
        name = redact(each, caller).name
        if (
            each.name in awaited
            and (lag := tid_to_seconds(packing.requested_tid) - each.caught_up_at / 1000) > MAX_DELAY_SECONDS
        ):
            yield DelayedJob(job=PACK, cause=pb.Delay.SUBSCRIBER, seconds=lag, subscriber=name)
        if each.delay.cause:
            yield DelayedJob(job=PRUNE, cause=each.delay.cause, seconds=each.delay.seconds, subscriber=name)
        if each.refusal:
            yield DelayedJob(job=BACKUP, cause=each.refusal, subscriber=name)


def _has_deleting_job(databases: Databases) -> bool:
    """Return whether the nodes pack or prune, or an offloader sweeps. Any other job prints its own warning."""
    jobs = UpkeepState.FromString(databases.catalog.upkeep).jobs
    active = {each.name for each in jobs if each.state != IDLE_STATE}
    return bool(active & {PACK, PRUNE, OFFLOAD} or databases.default.offloading.cluster_state.epoch)


def measure_pack_delay(engine: Engine, report: pb.PackCutoff) -> pb.Delay:
    """Return for how long the oldest transaction that a pack has left has been due, if that is to be reported."""
    after = max(report.cutoff, engine.packed_tid)
    if not report.cause or after >= min(engine.last_tid, report.requested):
        return pb.Delay()
    oldest = next(engine.state.store.scan("transactions", next_tid(after)), (engine.last_tid,))[0]
    if report.cause == pb.Delay.FUTURE_TIDS and any(after):  # that transaction's own date says nothing
        oldest = after
    seconds = tid_to_seconds(report.requested) - tid_to_seconds(oldest)
    return pb.Delay(cause=report.cause, seconds=seconds) if seconds > MAX_DELAY_SECONDS else pb.Delay()
