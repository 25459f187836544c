"""A certificate authority that issues real certificates for tests."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

DAY = timedelta(days=1)
LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")


def _x509_name(name: str | None) -> x509.Name:
    return x509.Name([] if name is None else [x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _general_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)


class Authority:
    """A CA whose certificate has the common name `name` and expires in `ends` days."""

    def __init__(self, name: str = "Tests", ends: float = 30) -> None:
        self._name = _x509_name(name)
        self._key = ec.generate_private_key(ec.SECP256R1())
        self.certificate = self._sign(self._name, self._key, (), None, min(0, ends - 1), ends)

    def issue(
        self,
        directory: Path,
        *roles: str,
        name: str | None = "",
        hosts: Iterable[str] = LOOPBACK_HOSTS,
        begins: float = -1,
        ends: float = 30,
        trusts: Iterable[Authority] = (),
        key: Any = None,
    ) -> Path:
        """Issue a certificate and write it to a TLS directory.

        As in a Kubernetes Secret volume, the files are replaced by switching a symbolic link. `name` is the common
        name: None omits it, and "" uses the directory's name. `begins` and `ends` give the validity period in days
        from now. `trusts` lists the CAs to write to ca.crt instead of this CA. `key` is the private key, by
        default a new P-256 key.
        """
        key = key or ec.generate_private_key(ec.SECP256R1())
        names = [_general_name(host) for host in hosts]
        names += [x509.UniformResourceIdentifier(f"raftstorage:{role}") for role in roles]
        # As with `raftstorage certs` and the chart, only peers get the server usage.
        uses = [ExtendedKeyUsageOID.CLIENT_AUTH, *([ExtendedKeyUsageOID.SERVER_AUTH] if "peer" in roles else [])]
        subject = _x509_name(directory.name if name == "" else name)
        signed = self._sign(subject, key, names, self._key, begins, ends, uses)
        private = key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        trusted = b"".join(_pem(each.certificate) for each in trusts or (self,))
        directory.mkdir(parents=True, exist_ok=True)
        version = directory / f"..{len(list(directory.iterdir()))}"
        version.mkdir()
        for file, content in (("tls.crt", _pem(signed)), ("tls.key", private), ("ca.crt", trusted)):
            (version / file).write_bytes(content)
            if not (directory / file).is_symlink():
                (directory / file).symlink_to(Path("..data") / file)
        new = directory / "..new"
        new.symlink_to(version.name)
        new.replace(directory / "..data")
        return directory

    def revoke(self, *directories: Path) -> bytes:
        """Return a revocation list that contains the certificates in `directories`."""
        now = datetime.now(UTC)
        made = x509.CertificateRevocationListBuilder(self._name, now - DAY, now + DAY)
        for each in directories:
            gone = x509.load_pem_x509_certificate((each / "tls.crt").read_bytes()).serial_number
            entry = x509.RevokedCertificateBuilder(gone, now).build()
            made = made.add_revoked_certificate(entry)
        return made.sign(self._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)

    def _sign(
        self,
        name: x509.Name,
        key: ec.EllipticCurvePrivateKey,
        names: Iterable[x509.GeneralName],
        by: ec.EllipticCurvePrivateKey | None,
        begins: float,
        ends: float,
        uses: Iterable[x509.ObjectIdentifier] = (),
    ) -> x509.Certificate:
        """Sign a certificate with the key `by`. If `by` is None, create a self-signed CA certificate."""
        authority = by is None
        now = datetime.now(UTC)
        made = (
            x509.CertificateBuilder()
            .subject_name(name)
            .issuer_name(self._name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now + (begins - authority) * DAY)
            .not_valid_after(now + ends * DAY)
            .add_extension(x509.BasicConstraints(ca=authority, path_length=None), critical=True)
        )
        # Add key identifiers, as real CAs do. Python's TLS clients require them since 3.13.
        if by is None:
            own = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
            signs = x509.KeyUsage(False, False, False, False, False, True, True, False, False)
            made = made.add_extension(own, critical=False).add_extension(signs, critical=True)
        else:
            key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(by.public_key())
            made = made.add_extension(key_id, critical=False)
        if names:
            made = made.add_extension(x509.SubjectAlternativeName(names), critical=False)
        if uses:
            made = made.add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        return made.sign(by or key, hashes.SHA256())


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)
