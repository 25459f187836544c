"""A site behind a simulated WAN link, which a test can cut."""

from __future__ import annotations

from pathlib import Path

from raftstorage.ops.local import free_ports

from tests.support.commands import ForkedCluster
from tests.support.proxy import LARGE_BUFFER_BYTES, ThreadedProxy


class RemoteCluster(ForkedCluster):
    """A single node that advertises the address of a WAN link."""

    def __init__(self, nodes: int, directory: Path) -> None:
        port, own = free_ports(2)
        self._own, self._known = f"127.0.0.1:{own}", f"127.0.0.1:{port}"
        super().__init__(nodes, directory)
        self.link = ThreadedProxy(self._own, port, buffer_bytes=LARGE_BUFFER_BYTES)

    def address(self, i: int) -> str:
        return self._known

    def command(self, i: int) -> list[str]:
        return [*super().command(i), "--listen", self._own]

    def close(self) -> None:
        super().close()
        self.link.close()
