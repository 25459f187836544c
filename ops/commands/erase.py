"""`raftstorage erase`: options, progress and output. The work is in `ops.admin.erase`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Any

import typer
from raftstorage.ops.addresses import DEFAULT_ADDRESSES, split_location
from raftstorage.ops.admin.erase import EraseResult, NodeResult, erase_cluster, erase_directory
from raftstorage.ops.arguments.options import DatabaseOption, JsonOption, timeout_option
from raftstorage.ops.output.progress import TerminalProgress
from raftstorage.ops.output.terminal import cli_command, echo, print_result
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto.addresses import is_embedded
from raftstorage.proto.kept_garbage import REASONS
from rich.progress import TaskID


@cli_command
def erase(
    addresses: DatabaseOption = DEFAULT_ADDRESSES,
    as_json: JsonOption = False,
    timeout: Annotated[
        float, timeout_option("How long a node waits for a pack, a lagging member or a Raft snapshot.", minimum=1)
    ] = 600.0,
) -> None:
    """Erase from every member's files what earlier packs and drops have removed, in all databases.

    The nodes keep serving. All are verified, and then one at a time rewrites its files. Nothing that a client can
    read is removed, and repeating the command is safe. Backups, blob stores and other sites keep their copies.
    Exits with status 1 if removed data may remain on a member.
    """
    with _EraseProgress() as progress:
        if is_embedded(addresses):
            result = erase_directory(addresses, timeout, progress)
        else:
            result = erase_cluster(split_location(addresses)[0], timeout, progress)
    print_result("\n".join(_format_result(result)), _as_json(result), as_json)
    raise typer.Exit(0 if result.ok else 1)


class _EraseProgress(TerminalProgress):
    """Shows a bar for each working node. Without a terminal, it prints a line for each phase."""

    def __init__(self) -> None:
        super().__init__()
        self._bars: dict[int, TaskID] = {}
        self._phases: dict[int, str] = {}

    def on_start(self, result: EraseResult) -> None:
        for name, is_deferred in result.unfinished_packs.items():
            state = _describe_unfinished_pack(name, is_deferred)
            echo(f"warning: {state}. Unless it finishes within --timeout, only the rest is erased", err=True)
        for line in _format_kept_garbage(result):
            echo(line, err=True)

    def on_progress(self, node: NodeResult, report: pb.EraseReport) -> None:
        if not report.phase:
            return
        if self._phases.get(node.node_id) != report.phase:
            self._phases[node.node_id] = report.phase
            self._remove_bar(node)
            self._bars[node.node_id] = self.add_task(f"node {node.node_id}: {report.phase}", total=None)
            if self.disable:
                echo(f"{node}: {report.phase}", err=True)
        self.update(self._bars[node.node_id], completed=report.completed, total=report.total or None)

    def on_idle(self, node: NodeResult) -> None:
        self._phases.pop(node.node_id, None)
        self._remove_bar(node)

    def _remove_bar(self, node: NodeResult) -> None:
        if node.node_id in self._bars:
            self.remove_task(self._bars.pop(node.node_id))


def _describe_unfinished_pack(name: str, is_deferred: bool) -> str:
    return f"the pack of database {name} {'waits for a subscriber' if is_deferred else 'is unfinished'}"


def _format_kept_garbage(result: EraseResult) -> Iterator[str]:
    for name, code in result.kept_garbage.items():
        why = REASONS[code].value if code in REASONS else code
        yield f"warning: database {name} may have unreferenced objects, which are not erased, because {why}"


def _format_result(result: EraseResult) -> Iterator[str]:
    for node in result.nodes:
        if node.error:
            yield f"{node}: stopped: {node.error}"
        else:
            yield f"{node}: {'erased' if node.is_erased else 'not erased'}"
    for name, is_deferred in result.unfinished_packs.items():
        state = _describe_unfinished_pack(name, is_deferred)
        yield f"not erased: {state}, or finished too late. Erase again once `raftstorage status` shows no pack"
    if result.ok:
        yield "no member's files have the data that packs and drops had removed before this command"
    else:
        yield "removed data may remain"
    if result.untouched:
        yield "these copies were not touched:"
    for copy in result.untouched:
        yield f"  {copy.kind} {copy.location}: {copy.note}"
    yield "also not touched: clients' caches, mirrors, exports, former members, volume snapshots and freed blocks"
    yield from _format_kept_garbage(result)


def _as_json(result: EraseResult) -> dict[str, Any]:
    return {
        "ok": result.ok,
        "nodes": [
            {"node_id": node.node_id, "address": node.address, "erased": node.is_erased, "error": node.error}
            for node in result.nodes
        ],
        "unfinished_packs": [
            {"database": name, "waits_for_subscriber": is_deferred}
            for name, is_deferred in result.unfinished_packs.items()
        ],
        "kept_garbage": [{"database": name, "reason": code} for name, code in result.kept_garbage.items()],
        "untouched": [copy._asdict() for copy in result.untouched],
    }
