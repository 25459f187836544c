"""Runs a private ZEO server, for the comparison with RaftStorage."""

from __future__ import annotations

import contextlib
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from raftstorage.ops.child import spawn_module
from raftstorage.ops.local import free_ports
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.addresses import split_address

_ZEO_CONFIG = """\
<zeo>
  address {address}
  pid-filename {directory}/pid
  {settings}
</zeo>
<filestorage 1>
  path {directory}/Data.fs
  blob-dir {directory}/blobs
</filestorage>
"""


@contextlib.contextmanager
def zeo_server(base: Path, settings: str = "") -> Iterator[str]:
    """Run a ZEO server over a FileStorage with blob support in `base`, and yield its address.

    `settings` is added to the `<zeo>` section.
    """
    directory = base / "zeo"
    directory.mkdir(exist_ok=True)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    configuration = directory / "zeo.conf"
    configuration.write_text(
        _ZEO_CONFIG.format(address=address, directory=directory, settings=settings), encoding="utf-8"
    )
    with (directory / "server.log").open("wb") as log:
        process = spawn_module(
            "ZEO.runzeo", "-C", str(configuration), stdin=subprocess.DEVNULL, stdout=log, stderr=log
        )
    try:
        _wait_listening(address, process)
        yield address
    finally:
        process.terminate()
        try:
            process.wait(10)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def _wait_listening(address: str, process: subprocess.Popen[bytes], timeout: float = 30.0) -> None:
    deadline = time.monotonic() + timeout
    while True:
        try:
            socket.create_connection(split_address(address), 1.0).close()
            return
        except OSError as error:
            if process.poll() is not None or time.monotonic() > deadline:
                raise CommandError(f"the ZEO server did not start: {error}") from error
            time.sleep(0.05)  # poll, because ZEO does not signal that it is listening
