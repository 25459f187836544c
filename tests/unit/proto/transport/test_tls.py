"""Reading and reloading of TLS files, and the error messages for unusable files."""

from __future__ import annotations

import errno
from collections.abc import Callable
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from raftstorage.proto.transport import tls
from raftstorage.proto.transport.tls import (
    GUEST_KEY,
    TLS_VARIABLE,
    TOKEN_VARIABLE,
    TlsError,
    TlsFiles,
    client_access,
    diagnose_own_certificate,
)

from tests.support.certificates import Authority

BEGIN, END = "-----BEGIN CERTIFICATE-----", "-----END CERTIFICATE-----"


@pytest.fixture
def files(tmp_path: Path) -> Path:
    return Authority().issue(tmp_path / "files", "writer")


def _encrypted() -> bytes:
    secret = serialization.BestAvailableEncryption(b"secret")
    encoding, form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    return ec.generate_private_key(ec.SECP256R1()).private_bytes(encoding, form, secret)


@pytest.mark.parametrize(
    ("corrupt", "message"),
    [
        (lambda files: (files / "ca.crt").unlink(), "ca.crt cannot be read: no such file"),
        (lambda files: (files / "ca.crt").write_text("x"), "ca.crt contains no CA certificate"),
        (lambda files: (files / "ca.crt").write_text(""), "ca.crt contains no CA certificate"),
        (lambda files: (files / "tls.crt").write_text("x"), "tls.crt contains no certificate"),
        (lambda files: (files / "tls.crt").write_text(f"{BEGIN}\nx\n{END}\n"), "tls.crt contains no certificate"),
        (lambda files: (files / "tls.key").unlink(), "tls.key cannot be read: no such file"),
        (lambda files: (files / "tls.key").write_text("x"), "tls.key contains no private key"),
        (lambda files: (files / "tls.key").write_bytes(GUEST_KEY), "tls.key is not the key of the certificate in"),
        (lambda files: (files / "tls.key").write_bytes(_encrypted()), "tls.key is encrypted"),
    ],
)
def test_the_error_names_the_file_and_the_problem(
    files: Path, corrupt: Callable[[Path], object], message: str
) -> None:
    before = TlsFiles.from_directory(files).signature()
    corrupt(files)
    assert TlsFiles.from_directory(files).signature() != before
    with pytest.raises(TlsError, match=message):
        TlsFiles.from_directory(files).read()


def test_files_may_have_non_ascii_comments(files: Path) -> None:
    for name in ("ca.crt", "tls.crt"):
        (files / name).write_bytes("# Főtanúsítvány\n".encode() + (files / name).read_bytes())
    TlsFiles.from_directory(files).read()
    assert diagnose_own_certificate(TlsFiles.from_directory(files)) == ""
    (files / "tls.key").write_text("x")
    with pytest.raises(TlsError, match=r"tls\.key contains no private key"):
        TlsFiles.from_directory(files).read()


def test_a_permission_change_counts_as_a_change(files: Path) -> None:
    """A process that could not read the file must try again."""
    before = TlsFiles.from_directory(files).signature()
    (files / "tls.key").chmod(0o600)
    assert TlsFiles.from_directory(files).signature() != before


def test_unusable_files_leave_the_old_credentials_in_use(files: Path) -> None:
    access = client_access(files)
    assert access is not None
    (files / "tls.key").write_text("half of")
    access.credentials()
    with pytest.raises(TlsError, match=r"tls\.key contains no private key"):
        client_access(files)


def test_a_certificate_that_peers_would_reject_leaves_the_old_certificate_in_use(tmp_path: Path) -> None:
    authority = Authority()
    access = client_access(authority.issue(tmp_path, "writer", ends=1))
    assert access is not None
    first, context, link = access.material(), access.context(), (tmp_path / "..data").readlink()
    for begins, ends, message in ((-3, -1, "certificate has expired"), (1, 2, "certificate is not yet valid")):
        authority.issue(tmp_path, "writer", begins=begins, ends=ends)
        assert (access.material(), access.context()) == (first, context)
        assert access.material.problem == f"{tmp_path}/tls.crt: {message}"
    (tmp_path / "..data").unlink()
    (tmp_path / "..data").symlink_to(link)
    assert access.material() == first and not access.material.problem
    authority.issue(tmp_path, "writer")
    assert access.material() != first and access.context() is not context
    assert not access.material.problem


def test_rejected_files_are_not_verified_again_for_each_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority, calls = Authority(), list[str]()
    access = client_access(authority.issue(tmp_path, "writer"))
    assert access is not None
    authority.issue(tmp_path, "writer", begins=-3, ends=-1)
    monkeypatch.setattr(tls, "verify_in_memory", lambda *_, **__: calls.append("") or "certificate has expired")
    for _ in range(5):
        access.material()
    assert len(calls) == 1


def test_an_expired_certificate_is_used_if_there_is_no_other(tmp_path: Path) -> None:
    """The other side then rejects it with a message that gives the reason."""
    access = client_access(Authority().issue(tmp_path, "writer", begins=-3, ends=-1))
    assert access is not None
    assert access.material().certificate == (tmp_path / "tls.crt").read_bytes()


def test_an_unreadable_directory_is_reported(files: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(path: Path) -> bool:
        raise PermissionError(errno.EACCES, "Permission denied", str(path))

    with monkeypatch.context() as patch, pytest.raises(TlsError, match="files cannot be read: permission denied"):
        patch.setattr(Path, "stat", refuse)  # simulated, because root can read everything
        client_access(files)


def test_files_are_found_from_another_working_directory(files: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (files / "token").write_text("abc")
    monkeypatch.chdir(files)
    access = client_access(".", token_file=Path("token"))
    monkeypatch.chdir("/")
    assert access is not None and access.token is not None
    assert access.files.read().certificate
    assert access.token() == "abc"


def test_a_client_without_a_certificate_has_a_token(files: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (files / "tls.crt").unlink()
    (files / "tls.key").unlink()
    token = files / "token"
    token.write_text("abc\n")
    access = client_access(files, token_file=token)
    assert access is not None and access.token is not None
    assert (access.files.certificate, access.token()) == (None, "abc")
    monkeypatch.setenv(TLS_VARIABLE, str(files))
    monkeypatch.setenv(TOKEN_VARIABLE, str(token))
    configured = client_access()
    assert configured is not None and configured.token is not None and configured.token() == "abc"
    assert client_access("") is None


def test_a_token_is_sent_over_tls_only(files: Path) -> None:
    for given, message in (
        ({"token": "abc"}, "over TLS only"),
        ({"tls": files, "token": "abc", "token_file": files}, "use only one of them"),
        ({"tls": files, "token_file": files / "none"}, "none cannot be read"),
        ({"tls": files / "none"}, "is not a directory with tls.crt"),
    ):
        with pytest.raises(TlsError, match=message):
            client_access(**given)


def test_a_certificate_is_verified_without_a_connection(tmp_path: Path) -> None:
    authority = Authority()
    for name, begins, ends, message in (
        ("good", -1, 1, ""),
        ("old", -3, -1, "expired"),
        ("new", 1, 2, "not yet valid"),
    ):
        for role in ("writer", "peer"):
            files = TlsFiles.from_directory(authority.issue(tmp_path / name, role, begins=begins, ends=ends))
            found = diagnose_own_certificate(files, as_server=role == "peer")
            assert message in found and bool(message) == bool(found)
    past = Authority(ends=-1)
    for trusts, message in (([past, authority], "its CA certificate has expired"), ([authority], "")):
        found = diagnose_own_certificate(
            TlsFiles.from_directory(past.issue(tmp_path / "client", "writer", trusts=trusts))
        )
        assert found == (message and f"{tmp_path}/client/tls.crt: {message}")
    client = TlsFiles.from_directory(authority.issue(tmp_path / "client", "writer"))
    assert "unsuitable certificate purpose" in diagnose_own_certificate(client, as_server=True)
