"""How long the daemon of a shared directory keeps running."""

from __future__ import annotations

import asyncio

import pytest
from raftstorage.node.embedded import ownership
from raftstorage.node.embedded.node import DEFAULT_LIMITS
from raftstorage.node.embedded.service import LocalSession
from raftstorage.node.embedded.socket_clients import SocketClients
from raftstorage.node.service.session import ClientSession


@pytest.mark.parametrize("can_own_directory", [True, False])
def test_the_daemon_releases_the_directory_only_to_a_process_that_can_own_it(
    can_own_directory: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ownership, "SINGLE_CLIENT_TIMEOUT_SECONDS", 0.0)
    monkeypatch.setattr(ownership, "NO_CLIENT_TIMEOUT_SECONDS", 0.0)
    asyncio.run(come_and_go(can_own_directory))


async def come_and_go(can_own_directory: bool) -> None:
    sessions: list[ClientSession] = []
    clients = SocketClients(sessions, LocalSession)
    for process, can_serve in enumerate((True, can_own_directory)):
        session = ClientSession(DEFAULT_LIMITS)
        session.name, session.client.process = "its name", process
        sessions.append(session)
        clients.record_handshake(session, can_own_directory=can_serve)
    over = asyncio.create_task(ownership.wait_until_daemon_unneeded(clients))
    await settled()
    assert not over.done()
    del sessions[0]
    clients.notify_change()
    await settled()
    assert over.done() == can_own_directory
    sessions.clear()
    clients.notify_change()
    await over


def test_containers_with_the_same_host_name_and_pid_count_as_separate_processes():
    async def count(tokens):
        sessions = [ClientSession(DEFAULT_LIMITS) for _ in tokens]
        clients = SocketClients(sessions, LocalSession)
        for session, token in zip(sessions, tokens, strict=True):
            session.name, session.client.host, session.client.process = "session", "pod", 1
            clients.record_handshake(session, can_own_directory=True, token=token)
        return clients.count()

    assert asyncio.run(count([7, 8])) == 2
    assert asyncio.run(count([7, 7])) == 1


async def settled() -> None:
    for _ in range(10):
        await asyncio.sleep(0)
