"""How each fault of the tests' TCP proxy looks to the two ends of a connection."""

from __future__ import annotations

import random
import select
import socket
import struct
import time
from contextlib import ExitStack, closing

import pytest

from tests.support.proxy import ThreadedProxy

TIMEOUT_SECONDS = 60


class ProxiedServer(ExitStack):
    """A proxy in front of a listening socket."""

    def __init__(self, **options):
        super().__init__()
        self.listener = self.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.listener.settimeout(TIMEOUT_SECONDS)
        target = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.proxy = self.enter_context(closing(ThreadedProxy(target, **options)))

    def dial(self):
        return self.enter_context(socket.create_connection(("127.0.0.1", self.proxy.port), TIMEOUT_SECONDS))

    def connect(self):
        caller, target = self.dial(), self.enter_context(self.listener.accept()[0])
        target.settimeout(TIMEOUT_SECONDS)
        return caller, target


def delivers(sender, receiver):
    sender.sendall(b"x")
    return receiver.recv(1) == b"x"


def is_silent(receiver):
    return not select.select([receiver], [], [], 0.05)[0]


@pytest.mark.parametrize(
    ("options", "min_seconds"), [({}, 0), ({"delay_seconds": 0.06}, 0.05), ({"bytes_per_second": 1_500_000}, 0.05)]
)
def test_all_data_arrives_in_order_before_the_close(options, min_seconds):
    data = random.Random(0).randbytes(100_000)
    with ProxiedServer(**options) as server:
        caller, target = server.connect()
        started = time.monotonic()
        caller.sendall(data)
        caller.shutdown(socket.SHUT_WR)
        assert b"".join(iter(lambda: target.recv(len(data)), b"")) == data
        assert time.monotonic() - started >= min_seconds
        assert caller.recv(1) == b""


def test_a_cut_closes_all_but_the_spared_connections():
    with ProxiedServer() as server:
        near = server.connect()
        server.proxy.spare_existing_connections()
        far = server.connect()
        server.proxy.cut()
        assert [each.recv(1) for each in (*far, server.dial())] == [b""] * 3
        assert delivers(*near)
        server.proxy.reconnect()
        assert delivers(*server.connect())
        assert (server.proxy.connections, server.proxy.used) == (4, {1, 4})


def test_a_pause_loses_nothing():
    with ProxiedServer() as server:
        caller, target = server.connect()
        with server.proxy.paused():
            caller.sendall(b"x")
            assert is_silent(target)
        assert target.recv(1) == b"x"


def test_a_large_packet_blocks_one_direction_of_one_connection():
    with ProxiedServer(max_packet_bytes={"up": 1}) as server:
        caller, target = server.connect()
        assert delivers(caller, target)
        caller.sendall(b"xx")
        caller.settimeout(0.2)
        with pytest.raises(TimeoutError):
            for _ in range(4096):
                caller.sendall(bytes(1 << 16))
        caller.settimeout(TIMEOUT_SECONDS)
        assert is_silent(target)
        assert delivers(target, caller)
        assert delivers(*server.connect())


@pytest.mark.parametrize("mode", ["discard", "black hole"])
@pytest.mark.parametrize("ending", ["close", "reset"])
def test_what_a_stalled_connection_hides(mode, ending):
    with ProxiedServer(stall_mode=mode, new_connections="stall") as server:
        caller, target = server.connect()
        caller.sendall(bytes(16 << 20))
        caller.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", ending == "reset", 0))
        caller.close()
        assert target.recv(1) == b"" if (mode, ending) == ("discard", "reset") else is_silent(target)
