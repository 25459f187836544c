"""Writes to etcd, for comparison: `python -m tests.campaigns.hosts.etcd_client NAME ADDRESS...`.

The client keeps one connection. If a write takes longer than a second, it connects to the next member.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

import grpc

TIMEOUT_SECONDS, THINK_SECONDS = 1.0, 0.12
#: A PutRequest with the key "k" and a value of 2,048 bytes, which needs a full-sized packet.
REQUEST = b"\x0a\x01k\x12\x80\x10" + bytes(2048)


def main(name: str, addresses: list[str]) -> None:
    with Path(f"{name}.history").open("a", buffering=1) as history:
        while True:
            with grpc.insecure_channel(addresses[0], [("grpc.use_local_subchannel_pool", 1)]) as channel:
                put = channel.unary_unary("/etcdserverpb.KV/Put")
                try:
                    while True:
                        time.sleep(THINK_SECONDS)
                        put(REQUEST, timeout=TIMEOUT_SECONDS)
                        event = {"client": name, "operation": "put", "result": "ok", "end": time.monotonic()}
                        history.write(json.dumps(event) + "\n")
                except grpc.RpcError:
                    addresses.append(addresses.pop(0))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
