"""Helpers that add and remove cluster members, query the membership, and run the related commands."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from types import TracebackType
from typing import Any

from raftstorage.node.versions import FEATURE_LEVEL
from raftstorage.ops.admin import members
from raftstorage.ops.local import LocalCluster
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto import admin_pb2 as pb

from tests.support.commands import COMMAND, ForkedProcess, run_command
from tests.support.polling import wait_for

SECONDS = 60.0
#: Errors after which a membership change can be retried, such as after an election or a restart.
RETRYABLE_ERRORS = (
    "has not committed anything yet",
    "is in progress",
    "responded recently",
    "being transferred",
    "is not the leader",
    "leader is",
    "membership change was in progress",
    "during the membership change",
    "UNAVAILABLE",
    "too far behind",
)


def eventually(condition: Callable[[], Any], what: str, seconds: float = SECONDS, interval: float = 0.05) -> Any:
    """Poll `condition` and return its first true value. Retries on CommandError, and fails after `seconds`."""
    return wait_for(condition, what, seconds, interval, retry_on=(CommandError,))


def membership(cluster: LocalCluster) -> pb.MembersReply:
    """Return the membership as reported by the leader."""
    return members.list_members(cluster.addresses.split(","), SECONDS)


def roles(cluster: LocalCluster) -> dict[int, str]:
    """Return the role of each node id. The result is empty during joint consensus."""
    reply = membership(cluster)
    return {} if reply.joint else {member.node_id: member.role for member in reply.members}


def wait_for_role(cluster: LocalCluster, i: int, role: str, seconds: float = SECONDS) -> None:
    node = cluster.node_id(i)
    eventually(lambda: roles(cluster).get(node) == role, f"node {node} to be a {role}", seconds)


def add_member(cluster: LocalCluster, *, learner: bool = False, seconds: float = SECONDS) -> int:
    """Add a node, wait until it is a voter (or learner), and return its index."""
    i = cluster.grow(learner=learner)
    wait_for_role(cluster, i, "learner" if learner else "voter", seconds)
    return i


def transfer_leadership(cluster: LocalCluster, i: int) -> None:
    """Transfer leadership to node i."""
    node = cluster.node_id(i)
    args = ["transfer-leader", "--to", str(node), "--cluster", cluster.addresses]
    eventually(  # retry, because the transfer may time out on a busy machine; it is idempotent
        lambda: raftstorage(*args) == (0, f"node {node} leads\n", ""), f"node {node} to lead", interval=0.2
    )


def remove_member(cluster: LocalCluster, i: int) -> None:
    """Remove node i from the cluster, and stop its process if it is running."""
    node = cluster.node_id(i)

    def gone() -> bool:
        if node not in roles(cluster):
            return True
        try:
            members.change_members(cluster.addresses.split(","), SECONDS, remove=node)
        except CommandError as error:
            if not any(reason in str(error) for reason in RETRYABLE_ERRORS):
                raise AssertionError(str(error)) from error
        return False

    eventually(gone, f"node {node} to be removed")
    if cluster.is_running(i):
        assert cluster.stop(i) == 0
    cluster.mark_removed(i)


@contextlib.contextmanager
def assert_membership_unchanged(cluster: LocalCluster) -> Iterator[None]:
    """Assert that the block does not change the membership."""
    before = membership(cluster)
    yield
    after = membership(cluster)
    before.leader_id = after.leader_id = 0
    assert before == after


def wait_until_settled(cluster: LocalCluster, level: int = FEATURE_LEVEL) -> pb.MembersReply:
    """Wait until all members have a directory id and the feature level is `level`. Return the membership."""

    def done() -> pb.MembersReply | None:
        reply = membership(cluster)
        known = all(member.instance for member in reply.members)
        return reply if known and reply.level == level and not reply.joint else None

    reply: pb.MembersReply = eventually(done, f"level {level} and all directories in the membership")
    return reply


def raftstorage(*args: str, seconds: float = SECONDS) -> tuple[int, str, str]:
    """Run `raftstorage`, and return its exit status, standard output and standard error."""
    done = run_command(*args, timeout=seconds)
    assert "Traceback" not in done.stderr, done.stderr
    return done.returncode, done.stdout, done.stderr


def member(cluster: LocalCluster, *args: str) -> tuple[int, str]:
    """Run `raftstorage member ...`, and return its exit status and one-line error message."""
    status, _, err = raftstorage("member", *args, "--cluster", cluster.addresses)
    assert len(err.splitlines()) <= 1, err
    return status, err.strip()


class ServeProcess:
    """A `raftstorage serve` process that is killed when the context exits.

    With `founds`, it runs `raftstorage.node` instead, as a bootstrap member does.
    """

    def __init__(self, directory: Path, *args: str, founds: bool = False) -> None:
        self.directory = directory
        self._log = directory.with_name(directory.name + ".err")
        program, first = ("raftstorage.node", ("--ready", "text")) if founds else (COMMAND, ("serve",))
        self.popen = ForkedProcess(program, [*first, "--dir", str(directory), *args], self._log)

    def __enter__(self) -> ServeProcess:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self.popen.poll() is None:
            self.popen.kill()
        self.popen.wait()
        self.popen.stdout.close()

    @property
    def log(self) -> str:
        return self._log.read_text()

    def wait_for_log(self, text: str) -> None:
        """Wait until the log contains `text`."""
        eventually(lambda: text in self.log or self.popen.poll() is not None, f"{text!r} in the log")
        assert text in self.log, self.log

    def wait_until_ready(self) -> None:
        for line in self.popen.stdout:
            if "ClientStorage" in line:
                return
        raise AssertionError(self.log)

    def wait_for_exit(self, seconds: float = SECONDS) -> tuple[int, str]:
        """Wait until the process exits. Return its exit status and last log line."""
        status = self.popen.wait(seconds)
        assert "Traceback" not in self.log, self.log
        return status, (self.log.splitlines() or [""])[-1]

    def stop(self) -> int:
        self.popen.terminate()
        return self.popen.wait(SECONDS)

    @property
    def node_id(self) -> int:
        return int(json.loads((self.directory / "node.json").read_text())["node_id"])
