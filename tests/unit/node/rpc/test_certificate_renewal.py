"""Which renewed certificates a running node loads, and that an expired certificate opens no connection."""

from __future__ import annotations

import socket
import ssl
import time
import urllib.request
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID, ExtensionOID
from raftstorage.node.rpc.tls import Security
from raftstorage.ops.admin.polling import StatusClient
from raftstorage.proto.transport.tls import TlsFiles, client_access

from tests.support.certificates import Authority
from tests.support.in_process import SECONDS, start_nodes

ROLE, HOST = "the role peer", "the host name"


class CompanyAuthority(Authority):
    """Allows server authentication with any role, as a general-purpose CA does."""

    def _sign(self, name, key, names, by, begins, ends, uses=()):
        both = [ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH]
        return super()._sign(name, key, names, by, begins, ends, both if uses else ())


def issue(authority: Authority, directory: Path, names: str) -> Path:
    """Issue a certificate for the roles and hosts in `names`."""
    roles = {"peer", "operator"}.intersection(names.split())
    return authority.issue(directory, *roles, hosts=set(names.split()) - roles)


@pytest.mark.parametrize("has_peers", [True, False])
@pytest.mark.parametrize(
    ("host", "versions", "loss"),
    [
        ("a.db.test", ["peer a.db.test", "peer a.db.test"], ""),
        ("a.db.test", ["peer a.db.test", "peer *.db.test"], ""),
        ("a.db.test", ["peer *.db.test unused.test", "peer A.db.test"], ""),
        ("10.0.0.1", ["peer a.db.test 10.0.0.1", "peer 10.0.0.1"], ""),
        ("a.db.test", ["peer b.db.test", "peer b.db.test"], ""),
        ("a.db.test", ["a.db.test", "peer a.db.test"], ""),
        ("a.db.test", ["peer a.db.test", "peer b.db.test"], HOST),
        ("10.0.0.1", ["peer 10.0.0.1", "peer 10.0.0.2"], HOST),
        ("a.db.test", ["peer b.db.test", "peer a.db.test", "peer b.db.test"], HOST),
        ("a.db.test", ["peer a.db.test", "a.db.test"], ROLE),
        ("a.db.test", ["peer a.db.test", "operator a.db.test"], ROLE),
        ("a.db.test", ["peer b.db.test", "b.db.test"], ROLE),
        ("a.db.test", ["peer a.db.test", ""], ROLE),
    ],
)
def test_a_renewal_is_refused_only_if_it_loses_what_peers_need(tmp_path, host, versions, loss, has_peers):
    authority = CompanyAuthority()
    files = TlsFiles.from_directory(issue(authority, tmp_path, versions[0]))
    security = Security(files, host=host, has_peers=has_peers)
    for names in versions[1:]:
        before = security._current_context(), security.access.context(), security.access.material()
        issue(authority, tmp_path, names)
    after = security._current_context(), security.access.context(), security.access.material()
    is_refused = bool(loss and has_peers)
    assert [old is new for old, new in zip(before, after, strict=True)] == [is_refused] * 3
    refusals = [each for each in security.problems() if each.startswith("cannot load the new certificate")]
    assert [loss in each for each in refusals] == [True] * is_refused


@pytest.mark.parametrize("was_alone", [False, True])
def test_a_renewal_is_compared_with_the_certificate_in_use(tmp_path, was_alone):
    """The certificate in use lacks the host name, although the files had it at one time."""
    authority = CompanyAuthority()
    files = TlsFiles.from_directory(issue(authority, tmp_path, "peer a.test" if was_alone else "peer b.test"))
    security = Security(files, host="a.test", has_peers=not was_alone)
    if was_alone:
        issue(authority, tmp_path, "peer b.test")
    else:
        authority.issue(tmp_path, "peer", hosts=["a.test"], begins=1)  # refused, because it is not yet valid
    before, security.has_peers = security._current_context(), True
    issue(authority, tmp_path, "peer b.test")
    assert security._current_context() is not before and not security.access.material.problem


def test_a_node_starts_with_an_extension_that_only_openssl_can_parse(tmp_path, monkeypatch):
    name_as_bit_string = bytes.fromhex("3012a410300e310c300a06035504030303004142")
    odd = x509.UnrecognizedExtension(ExtensionOID.ISSUER_ALTERNATIVE_NAME, name_as_bit_string)
    authority, sign = Authority(), x509.CertificateBuilder.sign
    monkeypatch.setattr(x509.CertificateBuilder, "sign", lambda to, *by: sign(to.add_extension(odd, False), *by))
    files = TlsFiles.from_directory(authority.issue(tmp_path, "peer"))
    assert not Security(files, host="localhost", has_peers=True).problems()


def test_a_renewal_blocks_the_event_loop_for_only_one_check_of_the_name(tmp_path, monkeypatch):
    authority = Authority()
    security = Security(TlsFiles.from_directory(authority.issue(tmp_path, "peer")), host="localhost")
    monkeypatch.setattr("raftstorage.node.rpc.tls.lacks_host", check := Mock(return_value=False))
    authority.issue(tmp_path, "peer")
    security._current_context()
    assert check.call_count == 1


def test_a_node_that_starts_without_its_role_reports_that(tmp_path):
    files = TlsFiles.from_directory(issue(CompanyAuthority(), tmp_path, "localhost"))
    security = Security(files, host="localhost")
    assert not security.problems() and not security.has_unusable_certificate()
    security.has_peers = True
    assert [ROLE in each for each in security.problems()] == [True] and security.has_unusable_certificate()


@pytest.mark.integration
def test_members_keep_their_certificate_on_all_ports_and_report_it(tmp_path):
    authority = CompanyAuthority()
    directory, operator = authority.issue(tmp_path / "tls", "peer"), authority.issue(tmp_path / "op", "operator")
    with start_nodes(tmp_path, 2, tls=directory, metrics="127.0.0.1:0", metrics_tls=True) as nodes:
        nodes.wait_for_leader()
        issue(authority, directory, "elsewhere.test")
        context = ssl.create_default_context(cafile=directory / "ca.crt")
        with urllib.request.urlopen(f"https://{nodes.nodes[1].metrics_address}/metrics", context=context) as page:
            assert b"raftstorage_node_certificate_unusable 1.0" in page.read()
        with StatusClient(list(nodes.members.values()), client_access(operator)) as client:
            for status in client.query(SECONDS):
                assert any(HOST in each and ROLE in each for each in status.reply.problems)


@pytest.mark.integration
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_an_expired_certificate_cannot_resume_its_session(tmp_path, monkeypatch, version):
    """The node's clock is a mock. OpenSSL reads the real clock, so a full handshake still succeeds."""
    authority = Authority()
    writer = authority.issue(tmp_path / "writer", "writer")
    context = ssl.create_default_context(cafile=writer / "ca.crt")
    context.load_cert_chain(writer / "tls.crt", writer / "tls.key")
    context.maximum_version = version
    with start_nodes(tmp_path, 1, tls=authority.issue(tmp_path / "tls", "peer")) as nodes:
        host, _, port = nodes.members[1].rpartition(":")

        def connect(session=None):
            raw = socket.create_connection((host, int(port)), SECONDS)
            return context.wrap_socket(raw, server_hostname=host, session=session)

        with connect() as first:
            assert first.recv(1) and not first.session.has_ticket
            with connect(first.session) as valid:
                assert valid.recv(1)
            clock = Mock(wraps=time, time=lambda: time.time() + 40 * 86_400)
            monkeypatch.setattr("raftstorage.node.rpc.server.time", clock)
        with connect() as second:
            assert second.recv(1)
            with suppress(ConnectionError, ssl.SSLEOFError), connect(second.session) as expired:
                while expired.session_reused and expired.recv(1 << 16):  # times out unless the node disconnects
                    pass
