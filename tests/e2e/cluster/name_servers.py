"""A client program for `test_name_servers.py` that resolves its node's name through faulty name servers.

It runs in its own network namespace, and its argument is the file mounted as `resolv.conf`. For each of `KINDS`,
it prints whether the storage opened. It then prints `ASKED` if an admin command also reaches the node.
"""

from __future__ import annotations

import socket
import sys
import threading
from contextlib import ExitStack
from pathlib import Path

from raftstorage.client import ClientDisconnected, ClientStorage
from raftstorage.ops.admin.polling import StatusClient

from tests.support.dns_server import A, parse_question, reply
from tests.unit.conftest import FakeCluster

KINDS = {
    "no answer for IPv6": "nameserver 127.0.0.1\n",
    "two dead name servers": "options timeout:2\nnameserver 127.0.0.2\nnameserver 127.0.0.3\nnameserver 127.0.0.1",
}
#: The status with which the fake node, which has no admin service, responds to an admin command.
ASKED = "UNIMPLEMENTED"


def build_response(question: bytes) -> bytes:
    """Answer every A query with 127.0.0.1. Return an empty response for other query types."""
    return reply(question, ["127.0.0.1"]) if parse_question(question)[1] == A else b""


def serve(server: socket.socket) -> None:
    while True:
        question, client = server.recvfrom(512)
        if reply := build_response(question):
            server.sendto(reply, client)


def main() -> None:
    with ExitStack() as stack:
        servers = [stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) for _ in range(3)]
        for number, server in enumerate(servers, 1):
            server.bind((f"127.0.0.{number}", 53))
        threading.Thread(target=serve, args=(servers[0],), daemon=True).start()
        cluster = FakeCluster(1)
        port = cluster.nodes[1].address.rpartition(":")[2]
        for kind, text in KINDS.items():
            Path(sys.argv[1]).write_text(text)
            try:
                ClientStorage(f"node.example:{port}", wait_timeout=30.0).close()
                print(f"{kind}: opened", flush=True)
            except ClientDisconnected as error:
                print(f"{kind}: {error}", flush=True)
        Path(sys.argv[1]).write_text(KINDS["no answer for IPv6"])
        with StatusClient([f"node.example:{port}"]) as client:
            print(client.query()[0].error.partition(":")[0], flush=True)
        cluster.stop()


if __name__ == "__main__":
    main()
