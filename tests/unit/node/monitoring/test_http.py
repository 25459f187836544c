"""The HTTP server for metrics and the console: content negotiation, TLS and prompt shutdown."""

from __future__ import annotations

import functools
import select
import socket
import ssl
import sys
import urllib.error
import urllib.request
from pathlib import Path
from socketserver import BaseServer

import pytest
from cryptography.hazmat.primitives import serialization
from prometheus_client import CollectorRegistry, Gauge
from raftstorage.node.monitoring.http import MAX_CONNECTIONS, ConsolePage, start_http_server
from raftstorage.proto.transport.tls import Access, TlsFiles

from tests.support.certificates import Authority


@pytest.mark.skipif(sys.platform != "linux", reason="on other platforms shutdown takes up to half a second")
def test_the_server_stops_without_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    forever = functools.partialmethod(BaseServer.serve_forever, poll_interval=3600)
    monkeypatch.setattr("wsgiref.simple_server.WSGIServer.serve_forever", forever, raising=False)
    registry = CollectorRegistry()
    Gauge("answer", "of all questions", registry=registry).set(42)
    server = start_http_server(registry, "127.0.0.1", 0)
    address = f"http://127.0.0.1:{server.server_port}/metrics"
    with urllib.request.urlopen(address) as page:
        assert b"answer 42.0" in page.read()
    server.shutdown()
    server.server_close()


#: The Accept headers of Prometheus 3 and of Chromium.
SCRAPER = "application/openmetrics-text;version=1.0.0;q=0.6,text/plain;version=0.0.4;q=0.5,*/*;q=0.2"
BROWSER = "text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,*/*;q=0.8"


def test_only_a_browser_gets_the_console() -> None:
    documents = [b'{"node":1}']
    server = start_http_server(CollectorRegistry(), "127.0.0.1", 0, console=lambda: documents.pop())

    def get(path: str, accept: str = "*/*", method: str = "GET") -> tuple[int, str, str]:
        address = f"http://127.0.0.1:{server.server_port}{path}"
        request = urllib.request.Request(address, headers={"Accept": accept}, method=method)
        try:
            # a local http URL
            with urllib.request.urlopen(request) as response:  # noqa: S310
                return (
                    response.status,
                    response.headers["Content-Type"].partition(";")[0],
                    response.read().decode(),
                )
        except urllib.error.HTTPError as refusal:
            with refusal:
                return refusal.code, refusal.headers["Content-Type"], refusal.read().decode()

    try:
        for path, accept in (
            ("/", SCRAPER),
            ("/", "*/*"),
            ("/metrics", SCRAPER),
            ("/metrics", BROWSER),
        ):
            assert get(path, accept)[1] in ("text/plain", "application/openmetrics-text"), (path, accept)
        for path in ("/any", "/health", "/metrics/any", "/console"):
            assert get(path)[0] == 404
        status, kind, page = get("/", BROWSER)
        assert (status, kind) == (200, "text/html")
        assert "<title>RaftStorage</title>" in page
        assert get("/", BROWSER, "POST")[0] == 405
        assert get("/console.json") == (200, "application/json", '{"node":1}')
        assert get("/console.json") == (503, "application/json", "{}"), (
            "a failing console callback must give status 503"
        )
    finally:
        server.shutdown()
        server.server_close()


def test_the_console_runs_only_its_own_script_and_contacts_no_other_host() -> None:
    page = ConsolePage()
    policy = dict(page.headers)["Content-Security-Policy"]
    assert "default-src 'none'; script-src 'sha256-" in policy
    assert "unsafe" not in policy
    assert "http" not in page.content.decode().replace("http://www.w3.org/2000/svg", "")
    for markup in (b"innerHTML", b"insertAdjacentHTML", b"document.write", b"outerHTML", b"style="):
        assert markup not in page.content


def test_the_tls_key_may_be_encrypted(tmp_path: Path) -> None:
    """If no password is configured, the node must not prompt for one on its terminal."""
    files = Authority().issue(tmp_path / "node", "peer")
    key = serialization.load_pem_private_key((files / "tls.key").read_bytes(), None)
    encoding, form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    secret = serialization.BestAvailableEncryption(b"secret")
    (files / "tls.key").write_bytes(key.private_bytes(encoding, form, secret))
    context = ssl.create_default_context(cafile=files / "ca.crt")
    for password in (lambda: "secret", None):
        tls = TlsFiles(files / "tls.crt", files / "tls.key", files / "ca.crt", password=password)
        if password is None:
            with pytest.raises(OSError):
                start_http_server(CollectorRegistry(), "127.0.0.1", 0, Access(tls))
            continue
        server = start_http_server(CollectorRegistry(), "127.0.0.1", 0, Access(tls))
        with urllib.request.urlopen(f"https://127.0.0.1:{server.server_port}/metrics", context=context) as page:
            assert page.status == 200
        server.shutdown()
        server.server_close()


@pytest.mark.parametrize("uses_tls", [False, True])
def test_leaked_connections_are_closed_and_do_not_lock_out_a_scraper(tmp_path: Path, uses_tls: bool) -> None:
    tls = TlsFiles.from_directory(Authority().issue(tmp_path / "node", "peer")) if uses_tls else None
    server = start_http_server(CollectorRegistry(), "127.0.0.1", 0, tls and Access(tls))
    address = "127.0.0.1", server.server_port
    leaked = [socket.create_connection(address, timeout=30) for _ in range(3 * MAX_CONNECTIONS)]
    try:
        context = ssl.create_default_context(cafile=tls.ca if tls else None)
        url = f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}/metrics"
        with urllib.request.urlopen(url, context=context) as response:  # noqa: S310
            assert response.status == 200
        closed, _, _ = select.select(leaked, (), (), 0)
        assert set(leaked[: 2 * MAX_CONNECTIONS]) <= set(closed)
    finally:
        for each in leaked:
            each.close()
        server.shutdown()
        server.server_close()


def test_a_checker_that_hangs_up_during_tls_leaves_no_traceback(monkeypatch, capfd, caplog) -> None:
    def mock_write(self, data):
        raise ssl.SSLEOFError

    monkeypatch.setattr("socketserver._SocketWriter.write", mock_write)
    server = start_http_server(CollectorRegistry(), "127.0.0.1", 0)
    try:
        with pytest.raises(ConnectionError):
            urllib.request.urlopen(f"http://127.0.0.1:{server.server_port}/metrics")
    finally:
        server.shutdown()
        server.server_close()
    assert "Traceback" not in capfd.readouterr().err + caplog.text
