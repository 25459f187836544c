"""Mutants of processes that share a data directory. The `sharing` simulator must catch them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

from raftstorage.client.cluster.embedded.node import EmbeddedDirectory
from raftstorage.node.embedded import daemon, node, ownership
from raftstorage.node.embedded.ownership import ClientTracker

from tests.simulation.mutants import clients


def never_transfers_the_directory() -> AbstractContextManager[object]:
    """An application serves other processes forever, so they stall whenever it computes."""

    async def until_shared(tracker: ClientTracker, start_next: Callable[[], Awaitable[bool]]) -> None:
        await asyncio.Event().wait()

    return mock.patch.object(node, "wait_until_shared", until_shared)


def releases_the_directory_before_the_daemon_starts() -> AbstractContextManager[object]:
    """Release the directory without a successor, so that another application takes it and has the same problem."""

    async def until_shared(tracker: ClientTracker, start_next: Callable[[], Awaitable[bool]]) -> None:
        async def none_is_needed() -> bool:
            return True

        await ownership.wait_until_shared(tracker, none_is_needed)

    return mock.patch.object(node, "wait_until_shared", until_shared)


def serves_for_ever() -> AbstractContextManager[object]:
    async def until_needless(tracker: ClientTracker) -> None:
        await asyncio.Event().wait()

    return mock.patch.object(daemon, "wait_until_daemon_unneeded", until_needless)


def leaves_while_there_is_a_client() -> AbstractContextManager[object]:
    return mock.patch.object(ownership, "_daemon_idle_timeout", lambda count, can_own_directory: 0.2)


def looks_for_the_socket_alone() -> AbstractContextManager[object]:
    """No process takes over the directory after its owner was killed."""
    take, has_taken = EmbeddedDirectory.try_acquire, "_has_taken"

    async def once(self: Any) -> bool:
        if getattr(self, has_taken, False):
            return False
        setattr(self, has_taken, True)
        return await take(self)

    return mock.patch.object(EmbeddedDirectory, "try_acquire", once)


def keeps_using_a_stopped_node() -> AbstractContextManager[object]:
    """The application does not notice that its node has stopped."""
    return mock.patch.object(node.NodeHandle, "service", lambda self: self._node.sharing.node.service)


def keeps_dialling_a_dead_daemon() -> AbstractContextManager[object]:
    """Remember the daemon's address, and never check again who owns the directory."""
    original = EmbeddedDirectory.find

    async def find(self: Any) -> Any:
        if not isinstance(getattr(self, "_found", None), str):
            self._found = await original(self)
        return self._found

    return mock.patch.object(EmbeddedDirectory, "find", find)


def unlocks_before_closing() -> AbstractContextManager[object]:
    """Release the lock while writes are in progress, so that another process can open the database."""
    from tests.simulation.sharing import DirectoryNode, Sharing

    close = DirectoryNode.close

    async def late(self: DirectoryNode) -> None:
        Sharing.current.directory.holder = None
        await asyncio.sleep(0.1)
        await close(self)

    return mock.patch.object(DirectoryNode, "close", late)


MUTANTS: dict[str, Callable[[], AbstractContextManager[object]]] = {
    mutant.__name__: mutant
    for mutant in (
        never_transfers_the_directory,
        releases_the_directory_before_the_daemon_starts,
        serves_for_ever,
        leaves_while_there_is_a_client,
        looks_for_the_socket_alone,
        keeps_using_a_stopped_node,
        keeps_dialling_a_dead_daemon,
        unlocks_before_closing,
        clients.treats_a_timeout_as_a_rejection,
        clients.retries_with_another_transaction_id,
        clients.treats_a_lost_response_as_a_rejection,
    )
}
