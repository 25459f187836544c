"""A single node process, and minimal gRPC calls to a node."""

from __future__ import annotations

import json
import secrets
import threading
from collections.abc import Iterator
from pathlib import Path

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc
from raftstorage.ops.local import free_ports
from raftstorage.proto import PROTOCOL_VERSION, admin_pb2, storage_pb2, storage_pb2_grpc

from tests.support.admin_stub import create_admin_stub
from tests.support.commands import ForkedProcess

SECONDS = 60.0


class OneNode:
    """A single-node cluster. `run` waits for the process to exit, and `start` waits for its ready line."""

    def __init__(self, directory: Path) -> None:
        self._home = directory
        self.directory = directory / "node"
        self.address, self.metrics = (f"127.0.0.1:{port}" for port in free_ports(2))
        self.processes: list[ForkedProcess] = []

    def arguments(self, **changes: str) -> list[str]:
        options = {
            "id": "1",
            "dir": str(self.directory),
            "listen": self.address,
            "member": f"1={self.address}",
            "metrics": self.metrics,
        } | changes
        return [part for name, value in options.items() for part in (f"--{name}", value)]

    def popen(self, *more: str, **changes: str) -> ForkedProcess:
        return self.fork("raftstorage.node", *self.arguments(**changes), *more)

    def fork(self, program: str, *arguments: str) -> ForkedProcess:
        """Start a program that `close` kills."""
        process = ForkedProcess(program, arguments, self._home / f"errors-{len(self.processes)}")
        self.processes.append(process)
        return process

    def run(self, *more: str, **changes: str) -> tuple[int, str]:
        """Run a node that must fail to start. Return its exit status and last line of standard error."""
        process = self.popen(*more, **changes)
        out, err = process.communicate(timeout=SECONDS)
        assert out == ""
        assert "Traceback" not in err
        return process.returncode, err.splitlines()[-1]

    def start(self, *more: str, **changes: str) -> ForkedProcess:
        process = self.popen(*more, **changes)
        ready = json.loads(process.stdout.readline())
        assert ready == {"event": "ready", "node_id": 1, "address": self.address, "metrics": self.metrics}
        return process

    def stop(self, process: ForkedProcess) -> tuple[int, str]:
        process.terminate()
        _out, err = process.communicate(timeout=SECONDS)
        return process.returncode, err

    def close(self) -> None:
        for process in self.processes:
            if process.poll() is None:
                process.kill()
            process.wait()
            process.stdout.close()


def commit_something(address: str, calls: int = 20) -> None:
    """Make the node write log entries by allocating oids. Raises the gRPC error if the node exits."""
    requests = [
        storage_pb2.Request(
            id=1, hello=storage_pb2.Hello(protocol_version=PROTOCOL_VERSION, client_id=secrets.token_hex(16))
        )
    ]
    for number in range(calls):
        oids = storage_pb2.AllocateOids(count=10_000)
        requests.append(storage_pb2.Request(id=2 + number, allocate_oids=oids))
    responded = threading.Event()

    def sending() -> Iterator[storage_pb2.RequestBatch]:
        yield from (storage_pb2.RequestBatch(requests=[request]) for request in requests)
        responded.wait(SECONDS)  # closing the request stream would end the session

    got = 0
    with grpc.insecure_channel(address) as channel:
        try:
            for batch in storage_pb2_grpc.StorageStub(channel).Session(sending(), timeout=SECONDS):
                failed = [event.failure for event in batch.events if event.HasField("failure")]
                assert not failed, failed
                got += sum(1 for event in batch.events if event.HasField("oids"))
                if got == calls:
                    return
        finally:
            responded.set()
    raise AssertionError(f"only {got} of {calls} responses arrived")


#: The health services: process liveness, storage readiness, and leadership.
ALIVE, STORAGE, LEADER = "", "raftstorage.v1.Storage", "raftstorage.leader"


def serving(address: str, service: str, seconds: float = SECONDS) -> bool:
    """Check a health service once, as a Kubernetes probe does."""
    with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
        request = health_pb2.HealthCheckRequest(service=service)
        response = health_pb2_grpc.HealthStub(channel).Check(request, timeout=seconds)
    return bool(response.status == health_pb2.HealthCheckResponse.SERVING)


def wait_until_serving(address: str, service: str, *, ends: bool = False) -> None:
    """Wait until the health service reports SERVING, or NOT_SERVING if `ends` is true."""
    request = health_pb2.HealthCheckRequest(service=service)
    statuses = health_pb2.HealthCheckResponse
    with grpc.insecure_channel(address) as channel:
        stub = health_pb2_grpc.HealthStub(channel)
        for response in stub.Watch(request, timeout=SECONDS, wait_for_ready=True):
            if response.status == (statuses.NOT_SERVING if ends else statuses.SERVING):
                return
    raise AssertionError(f"{service!r} never changed")


def wait_until_leading(address: str) -> None:
    wait_until_serving(address, LEADER)


def admin_status(address: str) -> admin_pb2.StatusReply:
    with grpc.insecure_channel(address) as channel:
        return create_admin_stub(channel).Status(admin_pb2.StatusRequest(), timeout=SECONDS)
