"""Operator view of connected clients: who they are, which locks they hold, and which locks they wait for."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterable
from typing import NamedTuple

import grpc
from raftstorage.node.diagnostics.status import class_name, describe_client, describe_object
from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.types import PackedError
from raftstorage.node.rpc.auth import Caller
from raftstorage.node.service.session import ClientSession
from raftstorage.node.transactions.coordinator import Coordinator
from raftstorage.node.transactions.locks import ALL_OBJECTS
from raftstorage.node.transactions.pending import CommitInProgress, LockRequest, PendingTransaction
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto.storage_pb2 import Hello
from raftstorage.proto.util.text import sanitize_text

log = logging.getLogger(__name__)

#: Maximum number of blocking transactions, and of contended objects, that a status lists. Also limits the voted
#: transactions and the waiting transactions that are listed for each client.
MAX_REPORTED = 10
#: At most MAX_LOGGED expired leases are logged per LOG_WINDOW_SECONDS.
MAX_LOGGED, LOG_WINDOW_SECONDS = 10, 10.0


class Disconnection(NamedTuple):
    """The numbers of a client's transactions, as in `EndClientReply`."""

    aborted: int
    voted: int
    too_late: int


class ClientInspector:
    """Describes and disconnects clients for the Admin service. Use it from the event loop.

    Class names are parsed from the stored records; the classes are never imported.
    """

    def __init__(self, engine: Engine, coordinator: Coordinator, sessions: Collection[ClientSession]) -> None:
        self._engine = engine
        self._coordinator = coordinator
        self._sessions = sessions
        self._logged: list[float] = []

    def held_locks(self) -> list[pb.HeldLocks]:
        """Return the voted transactions that block other transactions, oldest first."""
        blocking = self._coordinator.blocking_votes()
        oldest = sorted(blocking, key=lambda txn: txn.deadline)[:MAX_REPORTED]
        return [self._describe_locks(txn, blocking[txn]) for txn in oldest]

    def blocking_commits(self) -> list[pb.BlockingCommit]:
        """Return the commits in progress that block other transactions, the longest wait first."""
        return _describe_blocking(self._coordinator.commits_in_progress().values())

    def contended(self) -> list[pb.ContendedObject]:
        """Return the objects that have had the most conflicts recently. Only the leader records conflicts."""
        found = self._coordinator.contention.most_contended(MAX_REPORTED, asyncio.get_running_loop().time())
        return [pb.ContendedObject(class_name=self._class_of(each.oid), **each._asdict()) for each in found]

    def connected(self, viewer: Caller) -> list[pb.ConnectedClient]:
        """Describe the clients. A `viewer` with scoped roles does not see their roles in other databases."""
        blocking = self._coordinator.blocking_votes()
        voted = _by_owner(self._coordinator.voted.values())
        waits = _by_owner(self._coordinator.waiting_transactions())
        holders: dict[bytes, LockRequest] = {oid: txn for txn, oids in blocking.items() for oid in oids}
        # A commit outlives its session, so it is listed with the latest session of its client.
        latest = {_identify(session): session for session in self._sessions if session.handshake_done}
        commits: dict[ClientSession | None, list[CommitInProgress]] = {}
        for commit in self._coordinator.commits_in_progress().values():
            commits.setdefault(latest.get(_identify(commit.holder.owner)), []).append(commit)
            holders |= {txn.blocked_on: commit.holder for txn in commit.waiters}
        now = asyncio.get_running_loop().time()
        return [
            pb.ConnectedClient(
                client=session.client,
                seconds=now - session.connected_at,
                roles=sorted(session.roles if viewer.is_scoped else session.caller.roles),
                read_only="vote" not in session.allowed,
                held_locks=[self._describe_locks(txn, blocking.get(txn, {})) for txn in voted.get(session, ())],
                lock_waits=[
                    self._describe_wait(txn, holders.get(txn.blocked_on), now) for txn in waits.get(session, ())
                ],
                blocking_commits=_describe_blocking(commits.get(session, ())),
            )
            for session in self._sessions
            if session.handshake_done
        ]

    def disconnect(self, client_id: str) -> Disconnection | None:
        """End a client's sessions, and release its locks. Returns None if it is not connected here."""
        found = [each for each in self._sessions if each.handshake_done and each.client.id == client_id]
        if not found:
            return None
        now = asyncio.get_running_loop().time()
        identities = set(map(_identify, found))
        commits = self._coordinator.commits_in_progress().values()
        too_late = sum(not each.is_abortable and _identify(each.holder.owner) in identities for each in commits)
        voted = sum(txn.owner in found for txn in self._coordinator.voted.values())
        aborted = 0
        for session in found:
            aborted += self._coordinator.abort_votes_of(session, now)
            session.end(grpc.StatusCode.UNAVAILABLE, "an operator ended this session")
            log.warning("an operator ended the session of %s", describe_client(session.client))
        return Disconnection(aborted, voted, too_late)

    def log_expired_lease(self, vote: PendingTransaction) -> None:
        """Log a warning, rate-limited, that a vote's lease has expired."""
        now = asyncio.get_running_loop().time()
        self._logged = [at for at in self._logged if now - at < LOG_WINDOW_SECONDS]
        if len(self._logged) >= MAX_LOGGED:
            return
        self._logged.append(now)
        locks = self._describe_locks(vote, self._coordinator.blocking_votes().get(vote, {}))
        log.warning(
            "%s did not finish its transaction within %.0f s and lost its lock on %s; transactions waiting: %d",
            describe_client(locks.client), locks.seconds, describe_object(locks.oid, locks.class_name),
            locks.waiting,
        )  # fmt: skip

    def _describe_locks(self, txn: PendingTransaction, waiters: dict[bytes, int]) -> pb.HeldLocks:
        """Describe a vote's locks. `waiters` has the number of waiting transactions for each oid."""
        seconds, left = self._coordinator.lease_times(txn, asyncio.get_running_loop().time())
        oid = max(waiters, key=waiters.__getitem__, default=next(iter(txn.written or txn.checked), b""))
        return pb.HeldLocks(
            client=_client(txn.owner),
            seconds=seconds,
            remaining_seconds=left,
            user=sanitize_text(txn.transaction.user.decode(errors="replace")),
            objects=len(txn.written) + len(txn.checked),
            waiting=sum(waiters.values()),
            oid=_reported_oid(oid),
            class_name=self._class_of(oid),
        )

    def _describe_wait(self, txn: PendingTransaction, holder: LockRequest | None, now: float) -> pb.LockWait:
        return pb.LockWait(
            seconds=now - txn.waiting_since,
            oid=_reported_oid(txn.blocked_on),
            class_name=self._class_of(txn.blocked_on),
            holder=None if holder is None else _client(holder.owner),
        )

    def _class_of(self, oid: bytes) -> str:
        """Return the class name of a committed object, or "" if it is unknown."""
        try:
            serial = self._engine.reader.current_serial(oid)
            return "" if serial is None else class_name(next(self._engine.reader.load_pieces(oid, serial), b""))
        except (KeyError, PackedError):
            return ""


def _describe_blocking(commits: Iterable[CommitInProgress]) -> list[pb.BlockingCommit]:
    now = asyncio.get_running_loop().time()
    found = [
        pb.BlockingCommit(
            client=_client(each.holder.owner),
            phase=each.phase,
            objects=len(each.holder.written) + len(each.holder.checked),
            waiting=len(each.waiters),
            wait_seconds=now - min(txn.waiting_since for txn in each.waiters),
        )
        for each in commits
        if each.waiters
    ]
    return sorted(found, key=lambda each: -each.wait_seconds)[:MAX_REPORTED]


def _identify(owner: object) -> tuple[str, str] | None:
    """Return what the sessions of one client have in common. The id alone is the client's own choice."""
    client = _client(owner)
    return None if client is None else (client.id, client.caller)


def _by_owner(transactions: Iterable[PendingTransaction]) -> dict[object, list[PendingTransaction]]:
    found: dict[object, list[PendingTransaction]] = {}
    for txn in transactions:
        owned = found.setdefault(txn.owner, [])
        if len(owned) < MAX_REPORTED:
            owned.append(txn)
    return found


def _reported_oid(oid: bytes) -> bytes:
    return b"" if oid == ALL_OBJECTS else oid


def record_client_info(session: ClientSession, hello: Hello, database: str) -> None:
    """Store the client's description of itself, from its Hello, in the session."""
    session.client.MergeFrom(
        pb.Client(
            id=hello.client_id,
            name=sanitize_text(hello.name),
            host=sanitize_text(hello.host),
            process=hello.process,
            program=sanitize_text(hello.program),
            caller=session.caller.name,
            database=database,
        )
    )


def _client(owner: object) -> pb.Client | None:
    return owner.client if isinstance(owner, ClientSession) else None
