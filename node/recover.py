"""The `raftstorage recover` command, implemented as `python -m raftstorage.node recover`.

It describes a stopped node's data, asks for confirmation, and turns the node into a new single-node cluster.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import typer
from persistent.TimeStamp import TimeStamp
from raftstorage.node.datadir.force_new_cluster import StoppedNode, open_for_recovery
from raftstorage.node.diagnostics.problems import CORRUPTION_PAGE
from raftstorage.node.engine.types import Z64
from raftstorage.node.options import OptionError
from raftstorage.proto.util.presence import is_directory
from raftstorage.proto.util.text import format_count, quote_argument


def recover(
    directory: Annotated[Path, typer.Option("--dir", help="Data directory of a stopped node, or a copy of one.")],
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what the directory contains.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
    accept_log_loss: Annotated[
        bool, typer.Option("--accept-log-loss", help="Recover even if the log has lost its latest commits.")
    ] = False,
) -> int:
    """Force a new single-node cluster from a stopped node's data, after losing a majority or to restore a copy.

    Shows what the directory contains and what may be missing, and asks for confirmation before changing anything.
    Exit status: 0 done; 1 declined; 2 no terminal for the prompt; 3 corrupt data; 5 not a node's directory, or in
    use; 70 a write failed.
    """
    with _preserve_ownership(directory), open_for_recovery(directory, accepts_loss=accept_log_loss) as recovery:
        stopped, timeline_id = recovery.stopped, None
        typer.echo(describe_recovery(directory, stopped), err=as_json)
        if not (yes or dry_run):
            if not sys.stdin.isatty():
                raise OptionError(
                    "nothing was changed: cannot ask for confirmation without a terminal. Pass --yes"
                )
            if not _confirm(err=as_json):
                typer.echo("nothing was changed", err=as_json)
                return 1
        if not dry_run:
            timeline_id = recovery.recover()
    if as_json:
        typer.echo(json.dumps(_as_json(stopped) | {"dry_run": dry_run, "new_history": timeline_id}, indent=2))
    elif dry_run:
        typer.echo("dry run: nothing was changed")
    else:
        typer.echo(
            f"done: the new timeline id is {timeline_id}. Start the node as before, or with raftstorage serve "
            f"--dir {quote_argument(directory)}. Other nodes must join with empty directories"
        )
    return 0


def _as_json(stopped: StoppedNode) -> dict[str, object]:
    """Describe the node's state before the recovery, with the keys of `status --json`."""
    return {
        "node_id": stopped.identity.node_id,
        "history": stopped.membership.timeline_id,
        "last_tid": stopped.last_tid.hex(),
        "last_term": stopped.last_term,
        "last_index": stopped.last_index,
        "uncertain_entries": stopped.uncertain,
        "has_log_loss": bool(stopped.log_loss),
        "corruption": stopped.corruption,
        "members": [{"node_id": each.node_id, "address": each.address} for each in stopped.membership.members],
    }


@contextmanager
def _preserve_ownership(directory: Path) -> Iterator[None]:
    """When running as root, chown new files to the directory's owner, who is the user that runs the node."""
    if os.geteuid() != 0 or not is_directory(directory) or (owner := directory.stat()).st_uid == 0:
        yield
        return
    before = {path for path in directory.rglob("*") if path.lstat().st_uid == 0}
    try:
        yield
    finally:
        for path in directory.rglob("*"):
            if path.lstat().st_uid == 0 and path not in before:
                os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


def _confirm(*, err: bool) -> bool:
    try:
        return typer.confirm("Continue?", err=err)
    except typer.Abort:  # Ctrl-C or Ctrl-D
        return False


def describe_recovery(directory: Path, stopped: StoppedNode) -> str:
    """Describe what the node contains, what may be missing, and what recovery will do."""
    identity, membership, tid = stopped.identity, stopped.membership, stopped.last_tid
    others = [
        f"node {member.node_id}" + (f" at {member.address}" if member.address else "")
        for member in membership.members
        if member.node_id != identity.node_id
    ]
    newest = "none" if tid == Z64 else f"{tid.hex()}, at {TimeStamp(tid)} UTC"
    lines = [
        f"{directory} belongs to node {identity.node_id} of cluster {identity.cluster_id}",
        f"timeline id:         {membership.timeline_id or 'not assigned yet'}",
        f"latest transaction:  {newest}",
        f"last log entry:      term {stopped.last_term}, entry {stopped.last_index}",
        f"other members:       {', '.join(others) or 'none'}",
    ]
    if stopped.corruption:
        lines.append(
            f"\nThis node has found corrupt data ({stopped.corruption}). Recovery does not repair it. Prefer an "
            "intact node or a backup that is as recent, and keep the directories of all nodes, because each may "
            f"have the last intact copy ({CORRUPTION_PAGE})."
        )
    if stopped.log_loss:
        lines.append(
            "\nThe log has lost its tail. Any commits after the latest transaction above will be missing."
        )
    if stopped.uncertain:
        lines.append(
            f"\n{format_count(stopped.uncertain, 'entry', 'entries')} at the end of the log may or may not have "
            "been committed. Recovery keeps the whole log, so that no acknowledged commit in it is lost."
        )
    if others:
        lines.append(
            "\nCommits that the other members acknowledged but this node never received will be "
            "missing. Continue only if those members are permanently lost, or if this is a backup that "
            "replaces them. This node becomes the only member of a new cluster, and old members that "
            "come back will exit."
        )
    return "\n".join(lines) + "\n"
