"""Lists and changes the members of a cluster, for `raftstorage member`."""

from __future__ import annotations

import socket
import time
from collections.abc import Sequence
from typing import Any

from raftstorage.ops.admin.leader import POLL_SECONDS, NoLeader, call_leader
from raftstorage.ops.admin.status_json import scalar_fields
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto.addresses import partition_address
from rich.console import Console
from rich.table import Table

#: Resolver errors that mean the host name does not exist, as opposed to the resolver being unreachable.
UNKNOWN_HOST_ERRORS = frozenset({socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME)})
#: The least time that a step of `remove_by_address` gets, unless the whole timeout is shorter.
MIN_CALL_SECONDS = 30.0


def list_members(addresses: Sequence[str], timeout: float) -> pb.MembersReply:
    """Return the membership as reported by the leader."""
    reply: pb.MembersReply = call_leader(addresses, timeout, "Members", pb.MembersRequest(), read_only=True)
    return reply


def change_members(addresses: Sequence[str], timeout: float, **fields: Any) -> pb.MembersReply:
    """Change the membership and return the result. `fields` sets one field of ChangeMembersRequest."""
    reply: pb.MembersReply = call_leader(addresses, timeout, "ChangeMembers", pb.ChangeMembersRequest(**fields))
    return reply


def remove_by_address(addresses: Sequence[str], timeout: float, leaving: Sequence[str]) -> pb.MembersReply:
    """Remove the members at the addresses in `leaving`, and return the new membership. Non-members are ignored.

    A rejected change is retried until `timeout` seconds have passed, because the leader may be new or another
    change may be in progress. Raises CommandError on failure. Its exit code is 3 if there is no leader and the
    host names no longer resolve, as happens after a Helm release is deleted.
    """
    deadline = time.monotonic() + timeout

    def choose_call_timeout() -> float:
        """Return the remaining time, but enough for a slow node to confirm a removal that ended late."""
        return max(deadline - time.monotonic(), min(timeout, MIN_CALL_SECONDS))

    while True:
        try:
            reply = list_members(addresses, choose_call_timeout())
            node = next((each.node_id for each in reply.members if each.address in leaving), 0)
            if not node and not reply.joint:
                return reply
            if node:
                change_members(addresses, choose_call_timeout(), remove=node)
                continue
        except CommandError as error:
            # Exit code 2 means an invalid argument, which a retry cannot fix.
            if error.exit_code == 2 or time.monotonic() + POLL_SECONDS > deadline:
                if isinstance(error, NoLeader) and not any(map(_host_resolves, leaving)):
                    raise CommandError(f"{error}; no node is at {', '.join(leaving)}", 3) from error
                raise
        if time.monotonic() > deadline:
            raise CommandError("timed out: a membership change is still in progress")
        time.sleep(POLL_SECONDS)  # poll, because no event signals that another change has completed


def _host_resolves(address: str) -> bool:
    """Return whether the address's host name resolves. Also returns True if the resolver is unavailable."""
    try:
        socket.getaddrinfo(partition_address(address)[0], None)
    except socket.gaierror as error:
        return error.errno not in UNKNOWN_HOST_ERRORS
    return True


def as_json(reply: pb.MembersReply) -> dict[str, Any]:
    """Convert the membership to a JSON-serializable dict."""
    return scalar_fields(reply) | {"members": [scalar_fields(member) for member in reply.members]}


def print_members(reply: pb.MembersReply, console: Console) -> None:
    """Print the table of `raftstorage member list`."""
    table = Table(box=None, padding=(0, 2, 0, 0))
    for heading in ("node", "address", "role", "directory"):
        table.add_column(heading, no_wrap=True)
    for member in reply.members:
        role = member.role + (", leader" if member.node_id == reply.leader_id else "")
        table.add_row(str(member.node_id), member.address, role, member.instance[:8] or "not known yet")
    console.print(table)
    if reply.joint:
        console.print("a membership change is in progress", style="yellow")
