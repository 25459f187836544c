"""Certificate validity periods, expiry of the chain, and revocation lists."""

from __future__ import annotations

import datetime
import subprocess
import sys
import time
from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from raftstorage.node.rpc.x509 import RevocationList, certificate_id, earliest_expiry, validity
from raftstorage.ops.certificates.x509 import new_authority, new_certificate, parse_certificate
from raftstorage.proto.transport.tls import GUEST_CERTIFICATE, TlsError, TlsFiles, verify_in_memory

from tests.support.certificates import Authority

EMPTY = "-----BEGIN CERTIFICATE-----\nMAAwAA==\n-----END CERTIFICATE-----"


@pytest.mark.parametrize("days", [1, 365, 365 * 40])  # years from 2050 use a different encoding
def test_the_dates_match_those_from_cryptography(days: float) -> None:
    now = datetime.datetime.now(datetime.UTC)
    authority = new_authority("Tests", 50_000, now)
    made = new_certificate(authority, "db1", ["peer"], ["db1"], days, now)
    chain = made.certificate + authority.certificate
    facts = parse_certificate(chain)
    found = validity(chain.decode())
    assert (found.begin, found.end) == (facts.begins.timestamp(), facts.ends.timestamp())


def test_a_certificate_without_expiry_is_parsed() -> None:
    assert validity(GUEST_CERTIFICATE.decode()).end > 1e11


@pytest.mark.parametrize("text", ["", "nonsense", EMPTY])
def test_an_invalid_certificate_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="no certificate"):
        validity(text)


def test_the_expiry_of_the_issuing_ca_counts(tmp_path: Path) -> None:
    """A renewed CA often has the same name as the old CA, but a different key."""
    days = 86_400
    short, renewed = Authority("Ours", ends=10), Authority("Ours", ends=90)
    for authority, trusts, ends, end, of_authority in (
        (short, [short], 30, 10, True),
        (short, [renewed, short], 30, 10, True),
        (renewed, [short, renewed], 30, 30, False),
        (renewed, [short, renewed], 100, 90, True),
        (short, [renewed], 30, 30, False),
    ):
        files = TlsFiles.from_directory(authority.issue(tmp_path / "node", "peer", ends=ends, trusts=trusts))
        found = earliest_expiry(files)
        assert found.authority is of_authority
        assert round((found.end - time.time()) / days) == end


@pytest.mark.parametrize(("issuer", "handshakes"), [("Our CA", 2), ("our  ca", 2), (" Our CA", 12)])
def test_unrelated_cas_are_tried_only_if_no_other_is_the_issuer(tmp_path, monkeypatch, issuer, handshakes):
    """OpenSSL takes all these spellings for the same name."""
    ours = Authority("Our CA", ends=10)
    ours._name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, issuer)])
    bundle = [*(Authority(f"Public {number}") for number in range(10)), Authority("Our CA"), ours]
    files = TlsFiles.from_directory(ours.issue(tmp_path / "node", "peer", trusts=bundle))
    monkeypatch.setattr("raftstorage.node.rpc.x509.verify_in_memory", verify := Mock(wraps=verify_in_memory))
    assert earliest_expiry(files).end == ours.certificate.not_valid_after_utc.timestamp()
    assert verify.call_count == handshakes


@pytest.mark.parametrize("encoding", [Encoding.PEM, Encoding.DER])
def test_an_unparsable_certificate_is_refused_only_if_any_is_revoked(tmp_path, encoding):
    path, now = tmp_path / "ca.crl", datetime.datetime.now(datetime.UTC)
    assert certificate_id(EMPTY) not in RevocationList(path)
    listed = x509.load_pem_x509_certificate(GUEST_CERTIFICATE)
    entry = x509.RevokedCertificateBuilder(listed.serial_number, now).build()
    builder = x509.CertificateRevocationListBuilder(listed.issuer, now, now).add_revoked_certificate(entry)
    path.write_bytes(builder.sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256()).public_bytes(encoding))
    assert certificate_id(GUEST_CERTIFICATE.decode()) in RevocationList(path)
    assert certificate_id(EMPTY) in RevocationList(path)


def test_a_tls_node_without_cryptography_says_what_to_install(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "cryptography", None)
    with pytest.raises(TlsError, match=r"pip install .*\[tls\]"):
        RevocationList(tmp_path / "ca.crl")


@pytest.mark.integration
def test_importing_the_node_does_not_import_cryptography():
    code = "import sys, raftstorage.node.node; assert 'cryptography' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True)
