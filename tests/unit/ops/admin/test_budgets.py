"""The connections, TLS handshakes and calls that a client or a command may spend on a node that fails.

The budgets follow from these rules:

1. A dial overlaps silent attempts by a schedule: four for a session, and seven for a command.
2. One layer repeats a refused or closed connection. A caller that polls makes one attempt per round, and pauses
   between rounds. For any other caller, the dialer makes four attempts.
3. A node that has sent a byte gets at most three connections per dial, and three copies of each call.
4. A relay is asked once per search for a member that refuses connections.
5. Within its time limit, a search sends a silent Hello or relay request on three connections. A gRPC proxy may
   have chosen a hung backend, and a TCP balancer may have chosen a relay that is cut off.

The nodes are real. The addresses that hang, or that close each connection like a load balancer without backends,
are mocks, and so is the proxy.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections import Counter
from contextlib import ExitStack, closing, suppress

import pytest
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.cluster.streams import dialer
from raftstorage.client.cluster.streams.paths import PathSearch
from raftstorage.client.errors import ClientDisconnected
from raftstorage.client.routing import relays
from raftstorage.node.rpc.server import Server
from raftstorage.ops.admin import leader, members
from raftstorage.ops.admin.leader import call_leader
from raftstorage.ops.admin.polling import query_cluster
from raftstorage.ops.admin.verify import verify
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto import PROTOCOL_VERSION, storage_pb2
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto.transport import channels, dialing
from raftstorage.proto.transport.relay import Route
from raftstorage.proto.transport.tls import TLS_VARIABLE

from tests.support.certificates import Authority
from tests.support.in_process import Nodes
from tests.support.polling import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("as_command")]

#: The schedules run faster than in production. The slow node takes four attempt delays for each call.
DELAY_SECONDS, SLOW_SECONDS = 0.03, 0.12
FAILING_TIMEOUT, LONG_TIMEOUT = 0.6, 60.0


def status(address, timeout):
    if query_cluster(address, timeout)[0].reply is None:
        raise CommandError("no status")


COMMANDS = {
    "status": status,
    "read": lambda address, timeout: members.list_members([address], timeout),
    "change": lambda address, timeout: call_leader(
        [address], timeout, "TransferLeader", pb.TransferLeaderRequest(to_node=1)
    ),
    "catalog": lambda address, timeout: Catalog(address, timeout=timeout).create("shop", if_missing=True),
    "verify": lambda address, timeout: verify([address], tid=None, references=False, timeout=timeout),
}
#: The rounds that fit into FAILING_TIMEOUT: at 0, 0.2 and 0.6 s, and for a catalog at 0, 0.1, 0.3 and 0.6 s.
ROUNDS = {"read": 3, "change": 3, "verify": 3, "catalog": 4}
#: What each command needs from a healthy node: its dials, and its calls besides one Identify per dial.
NEEDS = {
    "status": (1, {"Status": 1}),
    "read": (1, {"Status": 2, "Databases": 1, "Members": 1}),
    "change": (1, {"Status": 1, "TransferLeader": 1}),
    "catalog": (1, {"Members": 1, "ChangeDatabases": 1}),
    "verify": (3, {"Status": 4, "Databases": 2, "Members": 1, "Verify": 1}),
}
CHANGES = ("TransferLeader", "ChangeDatabases")


@pytest.fixture(scope="module")
def tls(tmp_path_factory):
    return Authority().issue(tmp_path_factory.mktemp("tls"), "peer")


@pytest.fixture(scope="module")
def node(tmp_path_factory, tls):
    with closing(Nodes(tmp_path_factory.mktemp("node"), count=1, tls=tls)) as nodes:
        nodes.wait_for_features()
        yield nodes


@pytest.fixture
def counts(monkeypatch, tls):
    """Counts this process's connections by port, the nodes' completed handshakes, and their calls by method."""
    found = Counter()

    def count(owner, name, key):
        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *args: found.update([key(*args)]) or original(*args))

    count(dialing, "dial", lambda address: address[1])
    count(Server, "add_connection", lambda *_: "handshakes")
    count(Server, "start_call", lambda *args: args[3][":path"].rpartition("/")[2])
    count(dialer.Dialer, "_open_session", lambda *_: "rounds")
    count(dialer.Dialer, "_find_relay", lambda *_: "searches")
    monkeypatch.setattr(dialing, "ATTEMPT_DELAY_SECONDS", DELAY_SECONDS)
    monkeypatch.setattr(channels, "_next_probes", {})
    monkeypatch.setenv(TLS_VARIABLE, str(tls))
    return found


@pytest.fixture
def failing_port(request, counts, monkeypatch):
    if request.param != "hung":  # on a busy machine, attempts would overlap before they fail
        monkeypatch.setattr(dialing, "ATTEMPT_DELAY_SECONDS", LONG_TIMEOUT)
    with ExitStack() as stack:
        listener = stack.enter_context(socket.socket())
        listener.bind(("127.0.0.1", 0))
        if request.param != "dead":
            listener.listen(64)

        def close_each_connection():
            with suppress(OSError):
                while True:
                    listener.accept()[0].close()

        if request.param == "all down":
            threading.Thread(target=close_each_connection, daemon=True).start()
            stack.callback(listener.shutdown, socket.SHUT_RDWR)
        yield listener.getsockname()[1]


@pytest.fixture
def slow_port(node, monkeypatch):
    serve = Server._serve

    async def serve_late(*args):
        await asyncio.sleep(SLOW_SECONDS)
        await serve(*args)

    monkeypatch.setattr(Server, "_serve", serve_late)
    return int(node.addresses.rpartition(":")[2])


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("failing_port", ["dead", "all down", "hung"], indirect=True)
def test_a_command_against_a_failing_address(command, failing_port, counts, request):
    with pytest.raises((CommandError, ClientDisconnected)):
        COMMANDS[command](f"127.0.0.1:{failing_port}", FAILING_TIMEOUT)
    is_hung = request.node.callspec.params["failing_port"] == "hung"
    assert 1 <= counts[failing_port] <= (7 if is_hung else ROUNDS.get(command, 4))


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"], ids=["own address", "possibly a balancer"])
def test_a_command_against_a_slow_node(command, host, slow_port, counts, monkeypatch):
    # A busy machine could otherwise delay the node's first byte until the node counts as hung.
    monkeypatch.setattr("raftstorage.proto.transport.admin_channels.CONNECTION_OVERLAPS", (1, 0))
    monkeypatch.setattr(leader, "SILENT_NODE_SECONDS", SLOW_SECONDS / 4)
    COMMANDS[command](f"{host}:{slow_port}", LONG_TIMEOUT)
    dials, calls = NEEDS[command]
    assert counts["handshakes"] <= counts[slow_port] <= 3 * dials * (1 if host == "127.0.0.1" else 2)  # IPv6, too
    assert dials <= counts["Identify"] <= 3 * dials
    for method, needed in calls.items():
        copies = 1 if host == "127.0.0.1" or method in CHANGES else 3
        assert needed <= counts[method] <= copies * needed, method


def test_a_leader_that_is_slower_than_the_first_time_limit_gets_the_whole_timeout(slow_port, counts, monkeypatch):
    monkeypatch.setattr("raftstorage.client.cluster.admin_call.ATTEMPT_TIMEOUT_SECONDS", SLOW_SECONDS / 2)
    assert members.list_members([f"127.0.0.1:{slow_port}"], LONG_TIMEOUT).leader_id == 1


def test_a_node_that_is_slower_than_the_timeout_is_reported_as_slow(node, counts, monkeypatch):
    monkeypatch.setattr(Server, "_serve", lambda *_: asyncio.Event().wait())
    (found,) = query_cluster(node.addresses, 1.0)
    assert "the node is slow" in found.error
    assert counts["Identify"] <= 3


@pytest.mark.parametrize("has_tls", [True, False])
@pytest.mark.parametrize(
    ("failing_port", "per_round"), [("dead", 1), ("all down", 1), ("hung", 4)], indirect=["failing_port"]
)
def test_a_client_against_a_failing_address(failing_port, per_round, has_tls, counts, monkeypatch):
    probes = []
    speaks_tls = channels.speaks_tls
    monkeypatch.setattr(channels, "speaks_tls", lambda addresses: probes.append(1) or speaks_tls(addresses))
    monkeypatch.setattr(channels, "PROBE_PAUSE_SECONDS", LONG_TIMEOUT)
    if not has_tls:
        monkeypatch.delenv(TLS_VARIABLE)
    with pytest.raises(ClientDisconnected):
        ClientStorage(f"127.0.0.1:{failing_port}", wait_timeout=FAILING_TIMEOUT)
    assert counts[failing_port] <= per_round * counts["rounds"]
    assert len(probes) <= 1


def test_a_client_against_a_slow_node(slow_port, counts):
    ClientStorage(f"127.0.0.1:{slow_port}", wait_timeout=LONG_TIMEOUT).close()
    assert 1 <= counts["Session"] <= 3
    assert counts["handshakes"] <= 4 * counts["Session"] + counts["Calls"]


def test_a_client_asks_each_relay_once_per_search_for_a_dead_member(tmp_path, tls, counts, monkeypatch):
    monkeypatch.setattr(relays, "MIN_SEARCH_PAUSE_SECONDS", 0.1)
    monkeypatch.setattr(dialing, "ATTEMPT_DELAY_SECONDS", LONG_TIMEOUT)  # only a failure starts another attempt
    with closing(Nodes(tmp_path, tls=tls)) as nodes:
        nodes.stop(min(nodes.members.keys() - {nodes.wait_for_leader()}))
        with closing(ClientStorage(nodes.addresses, wait_timeout=LONG_TIMEOUT)):
            wait_for(lambda: counts["searches"] >= 3, "three searches")
    assert 1 <= counts["Relay"] <= 2 * counts["searches"]


@pytest.mark.parametrize("method", ["Session", "Relay"])
def test_a_search_gets_past_two_connections_to_a_silent_backend(tmp_path, counts, monkeypatch, method):
    admit, hung = Server._admit, set()

    async def hang_twice(server, call, handler):
        if call.headers[":path"].endswith(method) and (len(hung) < 2 or call.connection in hung):
            hung.add(call.connection)
            await asyncio.Event().wait()
        await admit(server, call, handler)

    monkeypatch.delenv(TLS_VARIABLE)
    with closing(Nodes(tmp_path, count=2)) as nodes:
        nodes.wait_for_features()
        monkeypatch.setattr(dialing, "ATTEMPT_DELAY_SECONDS", 0.25)  # the schedule of production
        monkeypatch.setattr(Server, "_admit", hang_twice)
        address = nodes.members[1]
        path = address if method == "Session" else Route(address, 2, nodes.members[2])
        hello = storage_pb2.Hello(client_id="0" * 32, protocol_version=PROTOCOL_VERSION)
        search = PathSearch(dialer.dial, lambda: hello, lambda: 1, dialer.HANDSHAKE_TIMEOUT_SECONDS)

        async def find():
            found = await search.find([path])
            assert found, search.failures
            await found.resources.aclose()
            return found.events[0].welcome.node_id

        assert asyncio.run(find()) == (1 if method == "Session" else 2)
        assert len(hung) == 2
        assert counts[method] == 3
