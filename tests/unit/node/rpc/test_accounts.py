"""Which local accounts a node without TLS serves."""

from __future__ import annotations

import errno
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager, nullcontext
from functools import partial
from pathlib import Path

import grpc
import pytest
from raftstorage.client import AccessDenied, ClientStorage
from raftstorage.node.main import main
from raftstorage.node.rpc import accounts
from raftstorage.proto.admin_pb2 import StatusRequest
from raftstorage.proto.admin_pb2_grpc import AdminStub
from raftstorage.proto.transport import dialing

from tests.support.in_process import SECONDS, Nodes

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux names a socket's owner")
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a socket to another account")

NOBODY = 65534


@contextmanager
def connect(host: str) -> Iterator[tuple[socket.socket, tuple, tuple]]:
    """Yield a caller's socket, its address, and the server's address."""
    try:
        listener = socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError:
        pytest.skip(f"{host} is not available")
    with listener, socket.create_connection(listener.getsockname()[:2]) as caller, listener.accept()[0]:
        yield caller, caller.getsockname(), listener.getsockname()


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_only_an_open_connection_has_an_owner(host: str) -> None:
    with connect(host) as (caller, local, remote):
        assert accounts.find_owner(local, remote) == os.geteuid()
        assert accounts.find_owner(remote, (host, 1)) is None, "a listener is no caller"
        caller.close()
        assert accounts.find_owner(local, remote) is None


async def dial_as_nobody(dial: Callable[..., Awaitable[socket.socket]], address: tuple) -> socket.socket:
    """Give the new socket to another account, as if that account had opened it."""
    sock = await dial(address)
    os.fchown(sock.fileno(), NOBODY, NOBODY)
    return sock


def fail_without_netlink(local: tuple, remote: tuple) -> None:
    """A mock of `find_owner` in a sandbox."""
    raise OSError(errno.EAFNOSUPPORT, os.strerror(errno.EAFNOSUPPORT))


@needs_root
@pytest.mark.integration
@pytest.mark.parametrize("way_in", ["", "insecure", "sandbox"])
def test_another_account_is_refused_by_default(
    tmp_path: Path, way_in: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if way_in == "sandbox":
        monkeypatch.setattr(accounts, "find_owner", fail_without_netlink)
    with closing(Nodes(tmp_path, count=1, insecure=way_in == "insecure")) as nodes:
        ClientStorage(nodes.addresses, wait_timeout=SECONDS).close()
        monkeypatch.setattr(dialing, "dial", partial(dial_as_nobody, dialing.dial))
        with nullcontext() if way_in else pytest.raises(AccessDenied, match=r"--tls.*--insecure.*NODE_INSECURE"):
            ClientStorage(nodes.addresses, wait_timeout=SECONDS).close()


@pytest.mark.parametrize(("flags", "is_limited"), [([], True), (["--insecure"], False)])
def test_check_says_whether_other_accounts_will_be_refused(
    tmp_path: Path, flags: list[str], is_limited: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["--check", f"--dir={tmp_path}/data", "--id=1", "--member=1=127.0.0.1:7441", *flags]) == 0
    assert ("--insecure" in capsys.readouterr().out) == is_limited


@pytest.mark.integration
def test_a_failed_lookup_admits_nobody(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(Nodes(tmp_path, count=1)) as nodes, grpc.insecure_channel(nodes.addresses) as channel:
        monkeypatch.setattr(accounts, "find_owner", fail_without_netlink)
        with pytest.raises(grpc.RpcError, match="cannot identify the caller"):
            AdminStub(channel).Status(StatusRequest(), timeout=SECONDS)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("namespaces", "user", "flags", "is_refused"),
    [
        ("-U", NOBODY, [], True),
        ("-U", NOBODY, ["--insecure"], False),
        ("-U", 10001, [], False),
        ("-Un", NOBODY, [], False),
    ],
)
def test_a_node_that_cannot_recognize_its_own_account_refuses_to_start(
    tmp_path: Path, namespaces: str, user: int, flags: list[str], is_refused: bool
) -> None:
    unshare = ["unshare", namespaces, f"--map-user={user}"]
    if not shutil.which("unshare") or subprocess.run([*unshare, "true"], check=False).returncode:
        pytest.skip("this system allows no user namespaces")
    node = [sys.executable, "-P", "-m", "raftstorage.node", "--check", f"--dir={tmp_path}/data", "--alone"]
    command = [*unshare, *node, "--listen=127.0.0.1:7441", *flags]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (bool(done.returncode), "as the user nobody" in done.stderr) == (is_refused, is_refused), done.stderr
