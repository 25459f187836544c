"""A mock S3 server (moto) behind a proxy that injects faults into requests and responses. Both use loopback."""

from __future__ import annotations

import http.client
import socket
import ssl
import struct
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

#: The format of an S3 error document.
_ERROR = "<?xml version='1.0'?>\n<Error><Code>{}</Code><Message>{}</Message></Error>"


class Request(NamedTuple):
    """A request that the proxy received. `size` is the size of its body."""

    method: str
    path: str  # including the query string
    size: int
    headers: Mapping[str, str]  # names in lower case


class Fault(NamedTuple):
    """A fault to inject into one request.

    Attributes:
        status: Respond with this status and the error `code`, instead of the store's response.
        taken: Drop the connection after this many request bytes. The store never sees the request.
        given: Drop the connection after this many response bytes. The store has executed the request.
        delay: Seconds to wait.
        body: Replaces the generated error document.
        dropped_header: A request header that is not forwarded to the store.
        headers: Response headers to send with `status`.
        is_executed: The store executes the request, although the response has `status`.
        is_reset: `taken` and `given` reset the connection, instead of closing it in an orderly way.
    """

    status: int = 0
    code: str = ""
    taken: int = -1
    given: int = -1
    delay: float = 0.0
    body: str = ""
    dropped_header: str = ""
    headers: Mapping[str, str] = {}
    is_executed: bool = False
    is_reset: bool = False


class ObjectStore:
    """The mock server and its proxy. A callback chooses the fault, if any, for each request.

    With `behind`, the proxy forwards to the S3 server at that host and port instead.
    """

    def __init__(self, tls: ssl.SSLContext | None = None, behind: tuple[str, int] | None = None) -> None:
        from moto.server import ThreadedMotoServer  # a quick run imports this module without moto

        self._moto = None if behind else ThreadedMotoServer("127.0.0.1", 0, verbose=False)
        if self._moto:
            self._moto.start()
        self.behind = behind or self._moto.get_host_and_port()
        self.requests: list[Request] = []
        self.choose_fault: Callable[[Request], Fault | None] = lambda request: None
        self.creating = threading.Lock()  # moto's conditional PUT is not atomic
        self._server = _Server(("127.0.0.1", 0), _Handler)
        self._server.store = self
        if tls is not None:
            self._server.socket = tls.wrap_socket(self._server.socket, server_side=True)
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self._server.server_port}"
        threading.Thread(target=self._server.serve_forever, args=(0.05,), daemon=True).start()

    def make_bucket(self, name: str) -> None:
        connection = http.client.HTTPConnection(*self.behind)
        connection.request("PUT", f"/{name}")
        assert connection.getresponse().status == 200
        connection.close()

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        if self._moto:
            self._moto.stop()


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    store: ObjectStore


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: _Server

    def _serve(self) -> None:
        store, size = self.server.store, int(self.headers.get("content-length", 0))
        request = Request(
            self.command, self.path, size, {name.lower(): value for name, value in self.headers.items()}
        )
        store.requests.append(request)
        self._fault = fault = store.choose_fault(request) or Fault()
        time.sleep(fault.delay)
        if fault.taken >= 0:
            self.rfile.read(min(size, fault.taken))
            self._break()
            return
        body = self.rfile.read(size)
        if not fault.status or fault.is_executed:
            connection = http.client.HTTPConnection(*store.behind)
            dropped = ("connection", fault.dropped_header)
            headers = {name: value for name, value in self.headers.items() if name.lower() not in dropped}
            with store.creating:
                connection.request(self.command, self.path, body, headers)
                response = connection.getresponse()
                data = response.read()
            connection.close()
        if fault.status:
            document = fault.body or _ERROR.format(fault.code, f"{fault.code} it is")
            self._respond(fault.status, dict(fault.headers), document.encode())
        else:
            self._respond(response.status, dict(response.getheaders()), data, fault.given)

    do_GET = do_PUT = do_POST = do_DELETE = do_HEAD = _serve  # noqa: N815

    def _respond(self, status: int, headers: dict[str, str], data: bytes, given: int = -1) -> None:
        self.send_response_only(status)
        for name, value in headers.items():
            if name.lower() not in ("connection", "transfer-encoding", "content-length"):
                self.send_header(name, value)
        length = headers.get("Content-Length") if self.command == "HEAD" else None
        self.send_header("Content-Length", length or str(len(data)))
        self.end_headers()
        with suppress(ConnectionError):  # the client has stopped waiting
            self.wfile.write(data if given < 0 else data[:given])
            if given >= 0:
                self._break()

    def _break(self) -> None:
        self.close_connection = True
        if self._fault.is_reset:
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.connection.close()  # takes effect when the handler closes its files
        else:
            self.connection.shutdown(socket.SHUT_RDWR)

    def log_message(self, *_: Any) -> None:
        """Suppress the request log."""
