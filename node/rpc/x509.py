"""X.509 parsing: certificate revocation lists (RFC 5280) and the expiry of the node's certificates.

The node checks each caller against the revocation list itself, because OpenSSL would refuse every certificate once
the list is out of date, and gRPC for Python does not support revocation lists. The list is stored next to ca.crt
and is trusted in the same way, so its signature is not checked.

`cryptography` is imported on first use, so that a node without TLS starts faster.
"""

from __future__ import annotations

import logging
import warnings
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from raftstorage.proto.admin_pb2 import CertificateValidity
from raftstorage.proto.auth import roles_from_uris
from raftstorage.proto.transport.tls import (
    VALIDITY_ERRORS,
    TlsError,
    TlsFiles,
    file_signature,
    pem_blocks,
    verify_in_memory,
)
from raftstorage.proto.util.extras import missing_extra_message

log = logging.getLogger(__name__)


class CertificateId(NamedTuple):
    """Identifies a certificate by its issuer's name and its serial number."""

    issuer: bytes
    serial: int


#: Stands for a certificate that OpenSSL accepts but the stricter `cryptography` cannot parse. It may be any of the
#: listed certificates, so it counts as revoked unless the list is empty.
UNPARSABLE = CertificateId(b"", 0)


class ClientCertificate(NamedTuple):
    """The name in a caller's certificate, and the Unix times at which its validity begins and ends."""

    name: str
    begin: float
    end: float


@lru_cache(maxsize=1024)
def describe_client_certificate(name: str, certificate: str) -> ClientCertificate | None:
    """Describe a PEM certificate that a handshake has verified. Returns None if it cannot be parsed."""
    try:
        found = validity(certificate)
    except ValueError:
        return None
    return ClientCertificate(name, found.begin, found.end)


def certificate_id(certificate: str) -> CertificateId:
    """Return the issuer and serial number of a PEM certificate that a handshake has verified."""
    from cryptography import x509

    try:
        parsed = x509.load_pem_x509_certificate(certificate.encode())
        return CertificateId(parsed.issuer.public_bytes(), parsed.serial_number)
    except (ValueError, TypeError, x509.InvalidVersion) as error:
        log.warning(
            "cannot parse a caller's certificate (%s): it is refused while any certificate is revoked. Reissue it",
            error,
        )
        return UNPARSABLE


class RevocationList:
    """The revoked certificates listed in the file at `path`. The list is empty while the file is missing.

    If the file becomes corrupt, the previous list stays in use. The constructor raises TlsError if the file is
    already corrupt, or if `cryptography` is not installed.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._state = file_signature(path)
        #: The error in the current file, or an empty string.
        self.problem = ""
        self._revoked_ids = _read(path)

    def __contains__(self, number: CertificateId | None) -> bool:
        return bool(self._revoked_ids) if number == UNPARSABLE else number in self._revoked_ids

    def reload(self) -> None:
        """Reload the file if it has changed."""
        before, self._state = self._state, file_signature(self._path)
        if self._state == before:
            return
        try:
            self._revoked_ids, self.problem = _read(self._path), ""
        except TlsError as error:
            self.problem = str(error)
            log.warning("keeping the previous revocation list: %s", error)


def _read(path: Path) -> frozenset[CertificateId]:
    """Read the revocation lists in a PEM or DER file. Raises TlsError."""
    try:
        from cryptography import x509
    except ImportError:
        raise TlsError(missing_extra_message("a node with TLS", "tls")) from None

    try:
        content = path.read_bytes()
        lists = [x509.load_pem_x509_crl(block.encode()) for block in pem_blocks(content, "X509 CRL")]
        numbers: set[CertificateId] = set()
        for crl in lists or [x509.load_der_x509_crl(content)]:
            issuer = crl.issuer.public_bytes()
            numbers.update(CertificateId(issuer, entry.serial_number) for entry in crl)
    except FileNotFoundError:
        return frozenset()
    except OSError as error:
        raise TlsError(f"{path} cannot be read: {(error.strerror or str(error)).lower()}") from error
    except (ValueError, TypeError, x509.InvalidVersion) as error:
        raise TlsError(f"{path} does not contain a valid revocation list") from error
    return frozenset(numbers)


def earliest_expiry(files: TlsFiles) -> CertificateValidity:
    """Return the validity of the first to expire among the node's certificate, its intermediates and its CA.

    The result is cached, so do not modify it. Raises ValueError or OSError if the files cannot be read.
    """
    chain, issuers = _read_validities(files, files.signature())
    latest_issuer = sorted(issuers, key=lambda each: each.end)[-1:]  # one valid CA is enough
    return min([*chain, *latest_issuer], key=lambda each: each.end)


def count_passed_validity_bounds(files: TlsFiles, now: float) -> int:
    """Count how often the node's certificate or one of its issuers has become valid or has expired by `now`.

    While the files and this count stay the same, so does the result of verifying the node's certificate. `now` is
    a Unix time. Returns 0 if the files cannot be read.
    """
    try:
        chain, issuers = _read_validities(files, files.signature())
    except (ValueError, OSError):
        return 0
    # OpenSSL versions differ in whether the second that `end` names is still valid.
    return sum(bound < now for each in chain + issuers for bound in (each.begin, each.end, each.end + 1))


@lru_cache(maxsize=1)
def _read_validities(
    files: TlsFiles, _state: object
) -> tuple[list[CertificateValidity], list[CertificateValidity]]:
    """Return the validities of the node's certificate chain, and those of the trusted CAs that have issued it."""
    if files.certificate is None or files.key is None:
        raise ValueError("no certificate is configured")
    own, *intermediates = _certificates(files.certificate.read_bytes())
    issuers: list[str] = []
    if files.password is None:  # with an encrypted key, OpenSSL would prompt for the password
        # Verify the chain instead of comparing names: a renewed CA may have the same name but a different key.
        trusted = _certificates(files.ca.read_bytes())
        certificate, key = str(files.certificate), str(files.key)
        # Each handshake blocks the node, and a bundle of public CAs would need over a hundred.
        names = set().union(*map(_read_names, [own, *intermediates]))
        related = [each for each in trusted if not (found := _read_names(each)) or found & names]
        accepted = "", *VALIDITY_ERRORS
        for candidates in (related, [each for each in trusted if each not in related]):
            if issuers := [each for each in candidates if verify_in_memory(each, certificate, key) in accepted]:
                break
    chain = [validity(own), *(validity(each, is_ca=True) for each in intermediates)]
    return chain, [validity(each, is_ca=True) for each in issuers]


def lacks_peer_role(files: TlsFiles) -> bool:
    """Return whether the node's certificate is certain to lack the role `peer`."""
    from cryptography import x509

    try:
        own = x509.load_pem_x509_certificate(files.certificate.read_bytes() if files.certificate else b"")
        names = own.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return True
    except Exception:  # `cryptography` raises many types for an extension that OpenSSL accepts
        return False
    return "peer" not in roles_from_uris(names.get_values_for_type(x509.UniformResourceIdentifier))


def _read_names(certificate: str) -> set[str]:
    """Return a PEM certificate's subject and issuer, ignoring case and spaces. Empty if it cannot be parsed."""
    from cryptography import x509

    try:
        with warnings.catch_warnings(action="ignore"):  # some public CAs have deprecated serial numbers
            parsed = x509.load_pem_x509_certificate(certificate.encode())
            return {"".join(name.rfc4514_string().lower().split()) for name in (parsed.subject, parsed.issuer)}
    except (ValueError, TypeError, KeyError, x509.InvalidVersion):
        return set()


def _certificates(content: bytes) -> list[str]:
    found = pem_blocks(content, "CERTIFICATE")
    if not found:
        raise ValueError("no certificate")
    return found


def validity(chain: str, *, is_ca: bool = False) -> CertificateValidity:
    """Return the validity of the first certificate in a PEM chain. Raises ValueError if there is none."""
    from cryptography import x509

    try:
        certificate = x509.load_pem_x509_certificate(chain.encode())
    except (ValueError, x509.InvalidVersion) as error:
        raise ValueError("no certificate") from error
    begin, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    return CertificateValidity(begin=begin.timestamp(), end=end.timestamp(), authority=is_ca)
