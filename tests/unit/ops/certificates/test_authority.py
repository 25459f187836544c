"""Tests of the private CA: issued certificates work for TLS, and no crash or repeated command loses data."""

from __future__ import annotations

import datetime
import os
import ssl
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest
from raftstorage.node.rpc.x509 import RevocationList, certificate_id
from raftstorage.ops.certificates import authority
from raftstorage.ops.certificates import authority as workshop_module
from raftstorage.ops.certificates.authority import Authority
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.transport.tls import TlsFiles

NOW = datetime.datetime.now(datetime.UTC).replace(microsecond=0)


def context(directory: Path, *, server: bool) -> ssl.SSLContext:
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    made.verify_mode = ssl.CERT_REQUIRED
    made.verify_flags |= ssl.VERIFY_X509_STRICT
    made.load_verify_locations(directory / "ca.crt")
    made.load_cert_chain(directory / "tls.crt", directory / "tls.key")
    return made


def handshake(server: Path, client: Path, host: str = "localhost") -> None:
    """Perform an in-memory mutual TLS handshake. Raises ssl.SSLError if it fails."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [
        context(client, server=False).wrap_bio(to_client, to_server, server_hostname=host),
        context(server, server=True).wrap_bio(to_server, to_client, server_side=True),
    ]
    for _ in range(4):
        for end in list(ends):
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
            ends.remove(end)
    assert not ends


@pytest.fixture
def home(tmp_path: Path) -> Authority:
    home = Authority(tmp_path / "certs")
    home.create_authority(100)
    return home


def test_issued_certificates_complete_a_handshake(home: Authority) -> None:
    node = home.issue("db1.example", roles=["peer"], hosts=["10.0.0.1", "*.db.svc", "DB1.example"], days=30)
    assert node.hosts == ("10.0.0.1", "*.db.svc", "db1.example", "localhost", "127.0.0.1", "::1")
    shop = home.issue("shop", roles=["writer", "reader"])
    assert (shop.name, shop.roles, shop.hosts) == ("shop", ("reader", "writer"), ())
    ca_dir = home.path
    for host in ("localhost", "10.0.0.1", "::1", "db1.example", "objects-0.db.svc"):
        handshake(ca_dir / "db1.example", ca_dir / "shop", host)
    handshake(ca_dir / "db1.example", ca_dir / "db1.example")
    with pytest.raises(ssl.SSLCertVerificationError, match="Hostname mismatch"):
        handshake(ca_dir / "db1.example", ca_dir / "shop", "db2.example")
    with pytest.raises(ssl.SSLError, match=r"(?i)purpose"):
        handshake(ca_dir / "shop", ca_dir / "db1.example")
    for key in ca_dir.rglob("*.key"):
        assert stat.S_IMODE(key.stat().st_mode) == 0o600
    assert stat.S_IMODE((ca_dir / "authority").stat().st_mode) == 0o700


def test_renewal_keeps_the_settings_and_is_atomic(home: Authority) -> None:
    home.issue("db1", roles=["peer"], hosts=["10.0.0.1"], days=30)
    directory = home.path / "db1"
    first = (directory / "..data").resolve()
    inodes = {name: (directory / name).lstat().st_ino for name in ("tls.crt", "tls.key", "ca.crt")}
    later = Authority(home.path, NOW + datetime.timedelta(days=20))
    facts = later.issue("db1")
    assert (facts.roles, facts.hosts) == (("peer",), ("10.0.0.1", "localhost", "127.0.0.1", "::1"))
    assert facts.ends == NOW + datetime.timedelta(days=50)
    assert {name: (directory / name).lstat().st_ino for name in inodes} == inodes, (
        "all three files must be switched through one symlink"
    )
    assert first.exists(), "the previous files must be kept for processes that are reading them"
    later.issue("db1", roles=["reader", "writer"])
    assert not first.exists()
    assert (later.issued()["db1"].roles, later.issued()["db1"].hosts) == (("reader", "writer"), ())


def test_ca_rotation(home: Authority) -> None:
    for name, role in (("db1", "peer"), ("shop", "writer")):
        home.issue(name, roles=[role])
    ca_dir = home.path
    with pytest.raises(CommandError, match="already has a CA"):
        home.create_authority(100)
    assert home.create_authority(100, again=True) == 2
    home.issue("db1")
    handshake(ca_dir / "db1", ca_dir / "shop")  # one certificate from each CA
    with pytest.raises(CommandError, match="it signed shop"):
        home.remove_authority(1)
    with pytest.raises(CommandError, match="is the newest"):
        home.remove_authority(2)
    with pytest.raises(CommandError, match=r"no CA 3 \(available: 1, 2\)"):
        home.remove_authority(3)
    home.issue("shop")
    home.remove_authority(1)
    handshake(ca_dir / "db1", ca_dir / "shop")
    assert (ca_dir / "shop" / "ca.crt").read_bytes().count(b"BEGIN") == 1
    assert not (ca_dir / "authority" / "1").exists()
    assert home.create_authority(100, again=True) == 3


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change a file's owner")
def test_node_user_can_read_its_renewed_key(home: Authority) -> None:
    home.issue("db1", roles=["peer"])
    os.chown(home.path / "db1", 1234, 5678)
    home.issue("db1")
    key = (home.path / "db1" / "tls.key").stat()
    assert (key.st_uid, key.st_gid, stat.S_IMODE(key.st_mode)) == (1234, 5678, 0o600)


class Crash(Exception):
    """Simulates a crash of the process."""


@pytest.fixture
def crashes(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[int]]:
    """Return a one-element list that sets the number of file system steps before a simulated crash."""
    left = [1 << 30]

    def counted(name: str, module: object) -> None:
        real = getattr(module, name)

        def step(*arguments: object) -> object:
            left[0] -= 1
            if left[0] < 0:
                raise Crash
            return real(*arguments)

        monkeypatch.setattr(module, name, step)

    monkeypatch.setattr(os, "fsync", lambda descriptor: None)  # only the process crashes, not the machine
    counted("sync_directory", authority)
    counted("_replace_symlink", authority)
    counted("sync_directory", workshop_module)
    yield left


@pytest.mark.parametrize("step", ["issue", "begin", "withdraw"])
def test_a_crash_loses_nothing(home: Authority, crashes: list[int], step: str) -> None:
    ca_dir = home.path
    for name, role in (("db1", "peer"), ("shop", "writer")):
        home.issue(name, roles=[role])

    def act() -> None:
        if step == "issue":
            home.issue("shop")
            home.issue(f"new{steps}", roles=["reader"])
        elif step == "begin":
            home.create_authority(100, again=True)
        else:
            home.remove_authority(min(home.authorities()))

    for steps in range(100):
        if step == "withdraw":
            home.create_authority(100, again=True)
            home.issue("db1")
            home.issue("shop")
        crashes[0] = steps
        try:
            act()
            break
        except Crash:
            handshake(ca_dir / "db1", ca_dir / "shop")
        finally:
            crashes[0] = 1 << 30
        home.issue("db1")
        handshake(ca_dir / "db1", ca_dir / "shop")
        trusted = {(directory / "ca.crt").read_bytes() for directory in (ca_dir / "db1", ca_dir / "shop")}
        assert {each.count(b"BEGIN") for each in trusted} == {len(home.authorities())}
        assert not list((ca_dir / "authority").glob(".*"))
        assert not list((ca_dir / "db1").glob("..link-*"))
    assert steps > 4


@pytest.mark.parametrize(
    ("name", "given", "reason"),
    [
        ("my shop", {}, "not a valid certificate name"),
        ("../shop", {}, "not a valid certificate name"),
        ("authority", {}, "choose another name"),
        ("shop", {"roles": ["king"]}, "'king' is not one of the roles reader, writer"),
        ("shop", {}, "requires a role"),
        ("db1", {"roles": ["peer"], "hosts": ["db1:7441"]}, "do not include a port"),
        ("shop", {"roles": ["writer"], "hosts": ["db1"]}, "could otherwise impersonate a node at db1"),
        ("db1", {"roles": ["peer"], "hosts": ["db 1"]}, "neither a host name nor"),
        ("db1", {"roles": ["peer"], "hosts": ["10.0.0.256"]}, "neither a host name nor"),
    ],
)
def test_invalid_arguments_are_rejected(
    home: Authority, name: str, given: dict[str, list[str]], reason: str
) -> None:
    with pytest.raises(ValueError, match=reason):
        home.issue(name, **given)
    assert {each.name for each in home.path.iterdir()} == {".gitignore", "authority"}


def test_nothing_is_issued_without_a_valid_ca(home: Authority, tmp_path: Path) -> None:
    late = Authority(home.path, NOW + datetime.timedelta(days=101))
    with pytest.raises(CommandError, match=r"expired on .* init --again"):
        late.issue("shop", roles=["writer"])
    late.create_authority(100, again=True)
    late.issue("shop", roles=["writer"])
    with pytest.raises(CommandError, match="create one with `raftstorage certs init"):
        Authority(tmp_path / "nowhere").issue("shop", roles=["writer"])
    file = tmp_path / "file"
    file.touch()
    for act in (
        lambda: Authority(file).issue("shop", roles=["writer"]),
        lambda: Authority(file).create_authority(1),
    ):
        with pytest.raises(CommandError, match="is not a directory"):
            act()


def test_foreign_files_are_not_overwritten(home: Authority) -> None:
    directory = home.path / "shop"
    directory.mkdir()
    (directory / "tls.key").write_text("mine")
    with pytest.raises(ValueError, match="was not written by"):
        home.issue("shop", roles=["writer"])
    assert (directory / "tls.key").read_text() == "mine"
    (directory / "tls.crt").write_text("mine")
    with pytest.raises(CommandError, match=r"tls\.crt is not a valid certificate"):
        home.issued()


def test_revocation_reaches_every_tls_directory(home: Authority) -> None:
    ca_dir = home.path
    home.issue("db1", roles=["peer"])
    gone = set()
    for name in ("laptop", "laptop", "shop"):  # the same name can be revoked again
        home.issue(name, roles=["writer"])
        gone.add(certificate_id((ca_dir / name / "tls.crt").read_text()))
        home.revoke(name)
        assert not (ca_dir / name).exists()
    home.issue("shop", roles=["writer"])
    home.issue("db2", roles=["peer"])
    for node in ("db1", "db2"):
        revoked = RevocationList(TlsFiles.from_directory(ca_dir / node).crl)
        assert all(each in revoked for each in gone) and len(gone) == 3
        assert certificate_id((ca_dir / "shop" / "tls.crt").read_text()) not in revoked
    with pytest.raises(CommandError, match=r"no certificate stranger \(available: db1, db2, shop\)"):
        home.revoke("stranger")


def test_revoking_a_name_revokes_its_renewed_certificates_of_every_ca(tmp_path: Path) -> None:
    ca, ids = Authority(tmp_path), []
    for again in (False, True):
        ca.create_authority(10, again=again)
        for _ in range(3):
            ca.issue("shop", roles=["writer"])
            ids.append(certificate_id((tmp_path / "shop/tls.crt").read_text()))
    ca.issue("node", roles=["peer"])
    assert ca.revoke("shop") == 6
    revoked = RevocationList(tmp_path / "node/ca.crl")
    assert all(each in revoked for each in ids)
    assert certificate_id((tmp_path / "node/tls.crt").read_text()) not in revoked


def test_certificate_stays_revoked_after_its_ca_is_removed(home: Authority) -> None:
    """An open connection is not verified against ca.crt again, so only the revocation list refuses its calls."""
    home.issue("shop", roles=["writer"])
    leaked = certificate_id((home.path / "shop/tls.crt").read_text())
    home.revoke("shop")
    home.create_authority(100, again=True)
    home.issue("node", roles=["peer"])
    home.remove_authority(1)
    assert leaked in RevocationList(home.path / "node/ca.crl")


def test_a_link_left_by_a_crash_is_removed_without_its_target(tmp_path: Path) -> None:
    (notes := tmp_path / "notes").write_text("kept")
    (link := tmp_path / "..link-crashed").symlink_to(notes)
    authority.write_tls_directory(tmp_path, {"tls.crt": b"new"})
    assert (link.is_symlink(), notes.read_text(), (tmp_path / "tls.crt").read_text()) == (False, "kept", "new")


def test_a_certificate_of_another_authority_is_not_deleted_by_a_revocation(tmp_path: Path) -> None:
    foreign = authority.local_certificates(tmp_path / "other").writer
    (home := Authority(tmp_path / "home")).create_authority(30)
    moved = foreign.rename(home.path / "writer")
    with pytest.raises(CommandError, match="its CA is not in"):
        home.revoke("writer")
    assert (moved / "tls.key").exists()


@pytest.mark.parametrize("is_linked", [False, True])
def test_a_revocation_deletes_only_the_issued_files(home: Authority, tmp_path: Path, is_linked: bool) -> None:
    shop = home.path / "shop"
    if is_linked:
        (tmp_path / "deployed").mkdir()
        shop.symlink_to(tmp_path / "deployed")
    for name in ("other", "shop", "shop"):
        home.issue(name, roles=["writer"])
    (shop / "app.py").touch()
    home.revoke("shop")
    assert list(shop.iterdir()) == [shop / "app.py"]
    assert (home.path / "other" / "ca.crl").exists()
    home.revoke("other")
    assert not (home.path / "other").exists()
