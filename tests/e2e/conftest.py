"""Fixtures for raw gRPC sessions, commits without ZODB, background writers and node metrics."""

from __future__ import annotations

import contextlib
import itertools
import queue
import random
import re
import secrets
import threading
import urllib.request
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import grpc
import pytest
from raftstorage.ops.local import LocalCluster
from raftstorage.proto import PROTOCOL_VERSION, storage_pb2_grpc
from raftstorage.proto import storage_pb2 as pb
from ZODB.utils import z64

from tests.support.commands import ForkedProcess
from tests.support.commits import commit
from tests.support.helm.charts import pinned_helm

if TYPE_CHECKING:
    from tests.campaigns.nemesis.clients import Workload

#: Timeout for a single request to a node.
RESPONSE_TIMEOUT_SECONDS = 30.0


class RawSession:
    """A session stream to one node, without retries or failover.

    `hello` overrides fields of the Hello message. `welcome` is the response, or a Failure if the node refused.
    """

    def __init__(self, address: str, **hello: Any) -> None:
        self._requests: queue.SimpleQueue[pb.RequestBatch | None] = queue.SimpleQueue()
        self._responses: dict[int, queue.SimpleQueue[Any]] = {}
        self._ids = itertools.count(1)
        self._lock = threading.Lock()
        self.unasked: list[pb.Event] = []
        self.ended = threading.Event()
        self.status: grpc.RpcError | None = None
        self._channel = grpc.insecure_channel(address)
        self._call = storage_pb2_grpc.StorageStub(self._channel).Session(iter(self._requests.get, None))
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()
        fields = {"protocol_version": PROTOCOL_VERSION, "client_id": secrets.token_hex(16)} | hello
        self.welcome = self.ask(hello=pb.Hello(**fields))

    def _read(self) -> None:
        try:
            for batch in self._call:
                for event in batch.events:
                    with self._lock:
                        waiting = self._responses.pop(event.id, None)
                    if waiting is None:
                        self.unasked.append(event)
                    else:
                        waiting.put(event)
        except grpc.RpcError as error:
            self.status = error
        finally:
            self.ended.set()
            with self._lock:
                for waiting in self._responses.values():
                    waiting.put(self.status or EOFError("the node ended the stream"))
                self._responses.clear()

    def send(self, **call: Any) -> queue.SimpleQueue[Any]:
        """Send one call (`vote=pb.Vote(...)`). The returned queue receives the response or the stream's error."""
        responses: queue.SimpleQueue[Any] = queue.SimpleQueue()
        request = pb.Request(id=next(self._ids), **call)
        with self._lock:
            self._responses[request.id] = responses
        self._requests.put(pb.RequestBatch(requests=[request]))
        if self.ended.is_set():
            responses.put(self.status or EOFError("the node ended the stream"))
        return responses

    def ask(self, **call: Any) -> Any:
        """Send one call and return the response message, which may be a `Failure`."""
        event = self.send(**call).get(timeout=RESPONSE_TIMEOUT_SECONDS)
        if isinstance(event, Exception):
            raise event
        return getattr(event, event.WhichOneof("kind"))

    def close(self) -> None:
        self._requests.put(None)
        self._call.cancel()
        self._channel.close()
        self._reader.join(RESPONSE_TIMEOUT_SECONDS)


@pytest.fixture
def raw() -> Iterator[Callable[..., RawSession]]:
    """Return a function that opens raw sessions: `raw(address, **hello_fields)`."""
    with contextlib.ExitStack() as stack:

        def open_(address: str, **hello: Any) -> RawSession:
            session = RawSession(address, **hello)
            stack.callback(session.close)
            return session

        yield open_


@pytest.fixture(scope="session", name="commit")
def _commit() -> Callable[..., bytes]:
    return commit


@pytest.fixture(scope="session")
def commit_new() -> Callable[..., tuple[bytes, bytes]]:
    """Return a function that commits one new object: `commit_new(storage, data, note="")` -> (oid, tid)."""

    def commit_new(storage: Any, data: bytes, note: str = "") -> tuple[bytes, bytes]:
        oid = storage.new_oid()
        return oid, commit(storage, {oid: (z64, data)}, note)

    return commit_new


@pytest.fixture(scope="session")
def notes_of() -> Callable[[Any], list[str]]:
    """Return a function that lists the descriptions of all committed transactions, in order."""

    def notes_of(storage: Any) -> list[str]:
        return [transaction.description.decode() for transaction in storage.iterator()]

    return notes_of


@pytest.fixture
def single_node(start_cluster: Callable[..., LocalCluster]) -> LocalCluster:
    """An empty cluster of one node process, for tests in which replication plays no role."""
    return start_cluster(1)


@pytest.fixture
def start_writers(rng: random.Random) -> Callable[..., Workload]:
    """Return a factory of background writers: `with start_writers(count, addresses, pause=seconds) as writers`."""
    from tests.campaigns.nemesis.clients import Workload

    def start(count: int, addresses: str, pause: float = 0.001) -> Workload:
        return Workload(addresses, count, rng, pause=pause, patient=True)

    return start


@pytest.fixture
def fork_nemesis_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fork the nodes of a NemesisCluster. They then lack the library that injects faults into syncs."""
    from tests.campaigns.nemesis.cluster import NemesisCluster

    def launch(cluster: NemesisCluster, i: int) -> ForkedProcess:
        arguments = [cluster.network.name(i), *cluster.command(i)[3:]]
        return ForkedProcess("tests.campaigns.nemesis.in_namespace", arguments, cluster.log_path(i))

    monkeypatch.setattr(NemesisCluster, "launch", launch)
    monkeypatch.setattr(NemesisCluster, "syncs", lambda *_: pytest.fail("a forked node has no sync faults"))


SAMPLE = re.compile(r"^(?P<name>[a-zA-Z_:][\w:]*)(?:\{(?P<labels>[^}]*)\})? (?P<value>\S+)", re.MULTILINE)


@pytest.fixture(scope="session")
def metrics() -> Callable[[str], list[tuple[str, dict[str, str], float]]]:
    """Return a function that fetches a node's metrics over HTTP, as (name, labels, value) tuples."""

    def metrics(address: str) -> list[tuple[str, dict[str, str], float]]:
        with urllib.request.urlopen(f"http://{address}/metrics", timeout=RESPONSE_TIMEOUT_SECONDS) as reply:
            text = reply.read().decode()
        return [
            (found["name"], dict(re.findall(r'(\w+)="([^"]*)"', found["labels"] or "")), float(found["value"]))
            for found in SAMPLE.finditer(text)
        ]

    return metrics


@pytest.fixture(scope="session")
def helm() -> str:
    return pinned_helm()
