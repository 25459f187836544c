"""Tests of a drill's TLS connection to the Kubernetes API server."""

from __future__ import annotations

import base64
import json
import ssl
import threading
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from raftstorage.ops.kubernetes_api import from_kubeconfig


def issue(
    name: str, by: tuple[x509.Certificate, ec.EllipticCurvePrivateKey] | None = None
) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    """Issue a certificate without key identifiers or key usage, as old clusters did."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    now = datetime.now(UTC)
    made = x509.CertificateBuilder(
        issuer_name=by[0].subject if by else subject,
        subject_name=subject,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=now - timedelta(days=1),
        not_valid_after=now + timedelta(days=1),
    )
    made = made.add_extension(x509.BasicConstraints(ca=by is None, path_length=None), critical=True)
    made = made.add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
    return made.sign(by[1] if by else key, hashes.SHA256()), key


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b'{"kind": "Status"}')

    def log_message(self, *_: object) -> None: ...


def test_old_cluster_ca_is_accepted_on_every_python_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    original = ssl.create_default_context

    def as_since_python_3_13(*arguments: Any, **more: Any) -> ssl.SSLContext:
        made = original(*arguments, **more)
        made.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | ssl.VERIFY_X509_STRICT
        return made

    monkeypatch.setattr(ssl, "create_default_context", as_since_python_3_13)
    authority = issue("kubernetes")
    certificate, key = issue("localhost", authority)
    pem, plain = serialization.Encoding.PEM, serialization.NoEncryption()
    file = tmp_path / "server.pem"
    file.write_bytes(
        certificate.public_bytes(pem) + key.private_bytes(pem, serialization.PrivateFormat.PKCS8, plain)
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(file)
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        trusted = base64.b64encode(authority[0].public_bytes(pem)).decode()
        cluster = {
            "server": f"https://localhost:{server.server_port}",
            "certificate-authority-data": trusted,
        }
        config = {
            "current-context": "it",
            "contexts": [{"name": "it", "context": {"cluster": "c"}}],
            "clusters": [{"name": "c", "cluster": cluster}],
        }
        (tmp_path / "config").write_text(json.dumps(config))
        thread = threading.Thread(target=server.handle_request)
        thread.start()
        try:
            assert from_kubeconfig(tmp_path / "config").get("/version") == {"kind": "Status"}
        finally:
            thread.join()
