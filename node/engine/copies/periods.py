"""Stores the periods in which a database's tids did not show the time. See `proto/periods.py`."""

from __future__ import annotations

from raftstorage.node.engine.schema import FILLING_FORMAT, PERIODS_KEY, seal
from raftstorage.node.engine.state import EngineState
from raftstorage.node.engine.store.kv import Change
from raftstorage.node.engine.types import ApplyResult
from raftstorage.proto import CONFIRMED_TIME_LEVEL, PERIODS_LEVEL
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.periods import decode_periods, encode_periods, merge_periods


def apply_periods(
    state: EngineState, index: int, command: pb.PeriodsCommand, changes: list[Change]
) -> ApplyResult:
    if not state.supports_level(PERIODS_LEVEL):
        return ApplyResult(index, rejection="unknown command type: this version does not support it")
    has_sizes = state.supports_level(CONFIRMED_TIME_LEVEL)
    added = decode_periods(command.ended, with_errors=has_sizes)
    stored = pb.PeriodsCommand(ended=encode_periods(merge_periods((*decode_periods(state.periods.ended), *added))))
    if has_sizes and (at := (command if command.HasField("confirmed_at") else state.periods).confirmed_at):
        stored.confirmed_at = at
    if has_sizes and (delay := (command if command.HasField("pack_delay") else state.periods).pack_delay).cause:
        stored.pack_delay.CopyFrom(delay)
    if (latest := command if command.HasField("current") else state.periods).current.tid:
        stored.current.CopyFrom(latest.current)
    if (latest := command if command.HasField("step") else state.periods).step.tid:
        stored.step.CopyFrom(latest.step)
    state.periods = stored
    state.shared.format = max(state.shared.format, FILLING_FORMAT)
    changes.append(("meta", PERIODS_KEY, seal(stored.SerializeToString(deterministic=True))))
    return ApplyResult(index)


def list_periods(state: EngineState) -> pb.WrongPeriods:
    """Return all periods, including those that may still change."""
    pending = (each.period for each in (state.periods.current, state.periods.step) if each.HasField("period"))
    return pb.WrongPeriods(periods=[*state.periods.ended.periods, *pending])
