"""A command's grpcio channel keeps to one connection, and only the command starts grpcio."""

from __future__ import annotations

import asyncio
import os
import socket
import struct
import subprocess
import sys
import threading
from contextlib import AsyncExitStack, closing, suppress
from functools import partial
from unittest.mock import Mock

import grpc.aio
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from raftstorage.node.rpc.server import Server
from raftstorage.ops.admin.leader import call_leader
from raftstorage.ops.admin.polling import StatusClient
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto.transport import admin_channels, grpcio_channels, http2
from raftstorage.proto.transport.admin_channels import open_admin_channel
from raftstorage.proto.transport.channels import open_channel
from raftstorage.proto.transport.errors import NotSent
from raftstorage.proto.transport.tls import client_access

from tests.support.certificates import Authority
from tests.support.dns import V4, V6
from tests.support.in_process import Nodes
from tests.support.polling import until

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("as_command")]

#: Children use a catalog after their parent has, and the parent continues to use it.
FORK = """
import os, sys
from raftstorage.client.cluster.catalog import Catalog
catalog = Catalog(sys.argv[1])
for number in range(3):
    catalog.list()
    if (child := os.fork()) == 0:
        catalog.create(f"forked{number}")
        sys.exit(0)
    assert os.waitpid(child, 0)[1] == 0
print(sum(each.name.startswith("forked") for each in catalog.list().databases))
"""
#: Greenlets use a catalog concurrently, while another greenlet keeps running.
GEVENT = """
from gevent import monkey
monkey.patch_all()
import sys, gevent
from raftstorage.client.cluster.catalog import Catalog
catalog, turns = Catalog(sys.argv[1]), []
def count():
    while True:
        turns.append(gevent.sleep(0.001))
counting = gevent.spawn(count)
gevent.joinall([gevent.spawn(catalog.create, f"green{number}") for number in range(3)], raise_error=True)
counting.kill()
assert turns
print(sum(each.name.startswith("green") for each in catalog.list().databases))
"""
#: Starts each program below, and makes it print whether it has started grpcio. Every grpcio channel and server
#: needs one of these functions.
WATCH_GRPCIO = """
import atexit, sys
from grpc._cython import cygrpc
started = []
for name in ("Channel", "Server", "CompletionQueue", "init_grpc_aio"):
    setattr(cygrpc, name, lambda *args, real=getattr(cygrpc, name): started.append(1) or real(*args))
atexit.register(lambda: print(bool(started)))
"""
APPLICATION = """
import raftstorage.client, raftstorage.ops.cli, pytest_raftstorage
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.ops.local import LocalCluster
with LocalCluster(1, start_timeout=100) as cluster:
    cluster.status(0, 100)
    Catalog(cluster.addresses).list()
    raftstorage.client.ClientStorage(cluster.addresses).close()
    raftstorage.client.open(cluster.addresses).close()
raftstorage.client.ClientStorage(f"embedded:{sys.argv[1]}").close()
"""


@pytest.fixture
def accepted(monkeypatch):
    """The connections that nodes have accepted."""
    found, add = [], Server.add_connection
    monkeypatch.setattr(Server, "add_connection", lambda server, each: found.append(each) or add(server, each))
    return found


@pytest.mark.parametrize("script", [FORK, GEVENT], ids=["fork", "gevent"])
def test_a_catalog_works_in_any_process(shared_nodes, script):
    done = subprocess.run(
        [sys.executable, "-c", script, shared_nodes.addresses], capture_output=True, text=True, timeout=120
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "3\n", "")


def run_watched(program, *arguments):
    """Run a Python program, and return whether it has started grpcio."""
    command = [sys.executable, "-c", WATCH_GRPCIO + program, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    return {"True": True, "False": False}[done.stdout.splitlines()[-1]]


def test_an_application_does_not_start_grpcio(tmp_path):
    assert not run_watched(APPLICATION, str(tmp_path))


@pytest.mark.parametrize("module", ["raftstorage", "raftstorage.ops.cli"], ids=["python -m", "job"])
def test_the_command_starts_grpcio(shared_nodes, module):
    program = f"import runpy; runpy.run_module({module!r}, run_name='__main__')"
    assert run_watched(program, "member", "list", shared_nodes.addresses, "--timeout=100")


def test_a_shell_runs_the_code_of_an_application_without_grpcio(shared_nodes):
    script = f"from raftstorage.client.cluster.catalog import Catalog; Catalog({shared_nodes.addresses!r}).list()"
    assert not run_watched(
        "from raftstorage.ops.cli import app; app()", "shell", shared_nodes.addresses, "-c", script
    )


@pytest.mark.parametrize("has_abstract_sockets", sorted({False, sys.platform == "linux"}))
def test_a_channel_does_not_reconnect(shared_nodes, accepted, has_abstract_sockets, monkeypatch):
    monkeypatch.setattr(grpcio_channels, "_HAS_ABSTRACT_SOCKETS", has_abstract_sockets)
    monkeypatch.setenv("grpc_proxy", "http://127.0.0.1:1")

    async def work():
        channel = await open_admin_channel({shared_nodes.addresses: None}, None, 60)
        async with channel.resources:
            assert (await channel.stub.Members(pb.MembersRequest())).leader_id == 1
            before = len(accepted)
            shared_nodes.call(lambda: [each.abort(ConnectionError()) for each in accepted])
            await until(lambda: not channel.is_open())
            for _ in range(2):
                with pytest.raises(grpc.aio.AioRpcError) as failed:
                    await channel.stub.Members(pb.MembersRequest())
            assert (type(failed.value), len(accepted)) == (NotSent, before)

    asyncio.run(work())


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has abstract sockets")
def test_another_process_cannot_take_the_connection(monkeypatch):
    pids = iter([-1, os.getpid()])  # a mock of the first caller's process id
    monkeypatch.setattr(grpcio_channels, "_read_peer_pid", lambda sock: next(pids))

    async def work():
        async with AsyncExitStack() as resources:
            listener, _ = grpcio_channels._listen(resources)
            stranger, own = (resources.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(2))
            for each in (stranger, own):
                each.connect(listener.getsockname())
            with await grpcio_channels._accept_own_connection(listener, resources) as local:
                local.send(b"x")
            assert (stranger.recv(1), own.recv(1)) == (b"", b"x")

    asyncio.run(work())


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has abstract sockets")
def test_the_local_name_stays_taken_while_grpcio_may_reconnect(shared_nodes, accepted, monkeypatch):
    names, create = [], grpcio_channels.unix_socket
    monkeypatch.setattr(grpcio_channels, "unix_socket", lambda path: names.append(path) or create(path))

    def is_free(name):
        with socket.socket(socket.AF_UNIX) as other, suppress(OSError):
            other.bind(name)
            return True
        return False

    async def work():
        channel = await open_admin_channel({shared_nodes.addresses: None}, None, 60)
        async with channel.resources:
            shared_nodes.call(lambda: [each.abort(ConnectionError()) for each in accepted])
            await until(lambda: not channel.is_open())
            assert not all(map(is_free, names))
        assert all(map(is_free, names))

    asyncio.run(work())


@pytest.mark.parametrize(
    "key",
    [ed25519.Ed25519PrivateKey.generate(), ec.generate_private_key(ec.SECP521R1())],
    ids=["Ed25519", "P-521"],
)
def test_a_command_accepts_the_keys_that_a_session_accepts(tmp_path, key):
    tls = Authority().issue(tmp_path / "tls", "peer", key=key)

    async def work(address):
        async with open_channel(address, client_access(tls)):
            channel = await open_admin_channel({address: None}, client_access(tls), 60)
        async with channel.resources:
            assert (await channel.stub.Members(pb.MembersRequest())).leader_id == 1

    with closing(Nodes(tmp_path, count=1, tls=tls)) as nodes:
        asyncio.run(work(nodes.addresses))


def test_a_change_that_was_not_sent_is_sent_on_a_new_connection(shared_nodes, accepted, monkeypatch):
    """A proxy that reloads its configuration sends GOAWAY between the search for the leader and the change."""
    send_change, attempts = StatusClient.call_connected, []

    def send_after_reload(client, leader, *args):
        if not attempts:
            shared_nodes.call(lambda: [(each.http2.send_goaway(), each.flush()) for each in accepted])
            while client._channels[leader].is_open():  # until grpcio has seen the GOAWAY
                with suppress(grpc.aio.AioRpcError):
                    send_change(client, leader, "Members", pb.MembersRequest(), *args[2:])
        attempts.append(leader)
        return send_change(client, leader, *args)

    monkeypatch.setattr(StatusClient, "call_connected", send_after_reload)
    reply = call_leader([shared_nodes.addresses], 60, "TransferLeader", pb.TransferLeaderRequest(to_node=1))
    assert (type(reply), len(attempts)) == (pb.TransferLeaderReply, 2)


@pytest.mark.parametrize(
    ("frame", "is_repeated"),
    [("GOAWAY before", True), ("REFUSED_STREAM", False), ("GOAWAY after", False), ("CANCEL", False), ("", False)],
)
@pytest.mark.parametrize("uses_grpcio", [True, False], ids=["command", "application"])
def test_a_change_is_repeated_only_if_a_goaway_excludes_it(
    shared_nodes, monkeypatch, frame, is_repeated, uses_grpcio
):
    """A mock of a proxy answers the first two copies of the change with a frame.

    HAProxy sends REFUSED_STREAM if the node has received the change, and its connection then breaks.
    """
    monkeypatch.setattr(admin_channels, "is_grpcio_used", lambda: uses_grpcio)
    start_call, copies = Server.start_call, []

    def intercept(server, connection, stream, headers, peer):
        if headers[":path"].endswith("TransferLeader"):
            copies.append(stream.stream_id)
            if len(copies) <= 2:
                kind, _, position = frame.partition(" ")
                if kind == "GOAWAY":
                    last = stream.stream_id - 2 * (position == "before")
                    connection.http2._queue_frame(http2.GOAWAY, 0, 0, struct.pack(">II", last, http2.NO_ERROR))
                elif kind:
                    connection.http2.reset(stream, getattr(http2, kind))
                connection.flush()
                if position != "before":  # closing could fail the client's write before it has read the GOAWAY
                    asyncio.get_running_loop().call_soon(connection.transport.close)
                return None
        return start_call(server, connection, stream, headers, peer)

    monkeypatch.setattr(Server, "start_call", intercept)
    with pytest.raises(CommandError, match="not a voter" if is_repeated else "check `raftstorage member list`"):
        call_leader([shared_nodes.addresses], 60, "TransferLeader", pb.TransferLeaderRequest(to_node=2))
    assert len(copies) == (3 if is_repeated else 1)


@pytest.mark.parametrize("closes", [True, False])
def test_a_call_that_outlives_its_connection_is_ended(monkeypatch, closes):
    """A mock of grpcio's endless retries after an early GOAWAY, which are a race and would exhaust the memory."""
    monkeypatch.setattr(grpcio_channels, "_CALL_END_TIMEOUT_SECONDS", 0.1)
    open_blocking, ended_by_close = grpc.insecure_channel, []

    def open_stuck_channel(*arguments):
        channel, closed = open_blocking(*arguments), threading.Event()

        def call_until_closed(method, *arguments):
            with suppress(grpc.RpcError):
                channel.unary_unary(method)(b"")
            ended_by_close.append(closed.wait(20))
            raise ValueError("Cannot invoke RPC on closed channel!")

        return Mock(
            unary_unary=lambda method, *_: Mock(with_call=partial(call_until_closed, method)),
            close=lambda: (channel.close(), closed.set()),
        )

    async def greet(reader, writer):
        with closing(writer), suppress(OSError):
            await reader.read(1000)
            writer.writelines(http2.Http2Connection(is_server=True, max_message_bytes=1000).outgoing)
            if closes:
                writer.write_eof()
            await reader.read()

    async def work():
        async with await asyncio.start_server(greet, "127.0.0.1", 0) as server:
            address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            await open_admin_channel({address: None}, None, 60 if closes else 1)

    monkeypatch.setattr(grpc, "insecure_channel", open_stuck_channel)
    with pytest.raises(grpc.aio.AioRpcError) as failed:
        asyncio.run(work())
    assert failed.value.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
    assert set(ended_by_close) == {True}


@pytest.mark.parametrize("greeting", [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"SSH-2.0-OpenSSH_9.2\r\n", b"?"])
def test_an_error_about_another_kind_of_server_does_not_name_the_local_socket(greeting):
    async def greet(reader, writer):  # a mock of that server
        with closing(writer), suppress(OSError):
            await reader.read(1000)
            writer.write(greeting)
            writer.write_eof()
            await reader.read()

    async def work():
        async with await asyncio.start_server(greet, "127.0.0.1", 0) as server:
            await open_admin_channel({f"127.0.0.1:{server.sockets[0].getsockname()[1]}": None}, None, 60)

    with pytest.raises(NotSent) as failed:
        asyncio.run(work())
    assert "does not speak gRPC" in failed.value.details()
    assert "unix" not in failed.value.details()


def test_a_host_name_may_end_with_a_dot(tmp_path, names):
    names.known = {("db1.example.test.", V4): ["127.0.0.1"], ("db1.example.test.", V6): []}
    tls = Authority().issue(tmp_path / "tls", "peer", hosts=["db1.example.test", "127.0.0.1"])

    async def work(address):
        async with open_channel(address, client_access(tls)):
            channel = await open_admin_channel({address: None}, client_access(tls), 60)
        async with channel.resources:
            assert (await channel.stub.Members(pb.MembersRequest())).leader_id == 1

    with closing(Nodes(tmp_path, count=1, tls=tls)) as nodes:
        asyncio.run(work(nodes.addresses.replace("127.0.0.1", "db1.example.test.")))


def test_a_node_does_not_import_the_channels_of_commands():
    program = f"import sys, raftstorage.node.main; sys.exit({grpcio_channels.__name__!r} in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)
