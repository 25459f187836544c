"""TLS files and credentials of clients and nodes.

A *TLS directory* holds `tls.crt` (a certificate and its chain), `tls.key` and `ca.crt` (one or more CAs). This is
the layout in which cert-manager writes secrets and Kubernetes mounts them. A client may have only `ca.crt`, and
use a token. A node may also have a revocation list, `ca.crl`. `TlsFiles.from_directory` selects these files, and
`TlsFiles(certificate, key, ca)` accepts other paths.

The files are configured with `ClientStorage(tls=..., token=..., token_file=...)`, with `raftstorage.node --tls DIR
--tokens FILE`, and with every command's `--tls DIR`. Clients fall back to the environment variables
RAFTSTORAGE_TLS (a directory) and RAFTSTORAGE_TOKEN_FILE. See `proto/auth.py` for the roles of certificates and
tokens.

The files are checked for changes before each connection, so certificates can be renewed without a restart.
"""

from __future__ import annotations

import logging
import os
import re
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from json import detect_encoding
from pathlib import Path
from typing import Generic, NamedTuple, TypeVar

import grpc
from raftstorage.proto.util.encoding import EncodingError, decode_text
from raftstorage.proto.util.extras import missing_extra_message
from raftstorage.proto.util.presence import exists, is_directory

log = logging.getLogger(__name__)

T = TypeVar("T")

CERTIFICATE_FILE, KEY_FILE, CA_FILE, CRL_FILE = "tls.crt", "tls.key", "ca.crt", "ca.crl"
TLS_VARIABLE, TOKEN_VARIABLE = "RAFTSTORAGE_TLS", "RAFTSTORAGE_TOKEN_FILE"

#: Rejected files are checked again after this time, because a certificate may have become valid.
RECHECK_SECONDS = 5.0
#: The messages for a certificate that is outside its validity period, by OpenSSL's error code. OpenSSL's own
#: wording differs between versions.
VALIDITY_ERRORS_BY_CODE = {10: "certificate has expired", 9: "certificate is not yet valid"}
VALIDITY_ERRORS = tuple(VALIDITY_ERRORS_BY_CODE.values())

#: The certificate that a client presents if it has none of its own. gRPC for Python can either require client
#: certificates or not request them, but nodes must serve both kinds of clients on one port. Nodes therefore also
#: trust this guest certificate. It grants no role and cannot sign other certificates, and its key is not a secret.
GUEST_NAME = "raftstorage guest"
GUEST_CERTIFICATE = b"""\
-----BEGIN CERTIFICATE-----
MIIBWzCCAQKgAwIBAgIUU8CD6ISyDhLnd8mGo8gk5qF/l8AwCgYIKoZIzj0EAwIw
HDEaMBgGA1UEAwwRcmFmdHN0b3JhZ2UgZ3Vlc3QwIBcNMjQwMTAxMDAwMDAwWhgP
OTk5OTEyMzEyMzU5NTlaMBwxGjAYBgNVBAMMEXJhZnRzdG9yYWdlIGd1ZXN0MFkw
EwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEpaVPvc7vJazo1+uyjRBpDxui+d6jMBUX
ITOg4hvrb/qFSYP95Ox2rmrmix2YGMlACe9Fk5S41QwPmfT2Q15ERaMgMB4wDAYD
VR0TAQH/BAIwADAOBgNVHQ8BAf8EBAMCB4AwCgYIKoZIzj0EAwIDRwAwRAIgdUAT
7XXl+MsBKl/YGfIdsmdci80Jhz3upvs1g5FsNOwCIALx2/VV0ahUJ+Yn6KnnoST0
DbA/1kMzESf0Yq7sUAVs
-----END CERTIFICATE-----
"""
GUEST_KEY = b"""\
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgohz8bJC89yV2kSAv
z6LBZeiK2+fLpNkiou11fCLFLfKhRANCAASlpU+9zu8lrOjX67KNEGkPG6L53qMw
FRchM6DiG+tv+oVJg/3k7HauauaLHZgYyUAJ70WTlLjVDA+Z9PZDXkRF
-----END PRIVATE KEY-----
"""


def file_signature(*paths: Path | None) -> tuple[object, ...]:
    """Return a value that changes when a file's content, owner or mode changes.

    Owner and mode matter because the file may have become readable.
    """
    found: list[object] = []
    for path in paths:
        if path is not None:
            with suppress(OSError):
                of = path.stat()
                found.append((of.st_dev, of.st_ino, of.st_mtime_ns, of.st_ctime_ns, of.st_size))
    return tuple(found)


class TlsError(ValueError):
    """A certificate, key or CA file cannot be used. The message names the file and the problem."""


class TlsMaterial(NamedTuple):
    """The PEM contents of the TLS files. `certificate` and `key` are empty for a client that has only a CA."""

    ca: bytes
    certificate: bytes = b""
    key: bytes = b""


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The paths of a certificate, its key, and the trusted CAs. A client may omit the certificate and the key.

    Attributes:
        server_name: The host name to verify in the nodes' certificates, instead of the host in their address.
        password: Returns the password of an encrypted key.
    """

    certificate: Path | None
    key: Path | None
    ca: Path
    server_name: str = ""
    password: Callable[[], str | bytes] | None = None

    def __post_init__(self) -> None:
        """Make the paths absolute, because a daemon may change directory before it rereads the files."""
        for name in ("certificate", "key", "ca"):
            path = getattr(self, name)
            if path is not None:
                object.__setattr__(self, name, path.absolute())

    @property
    def crl(self) -> Path:
        """The path of the CA's revocation list. The file need not exist."""
        return self.ca.with_suffix(".crl")

    @classmethod
    def from_directory(cls, directory: str | os.PathLike[str]) -> TlsFiles:
        """Return the files of a TLS directory. Raises TlsError if the directory is missing or unreadable."""
        where = Path(directory)
        certificate, key = where / CERTIFICATE_FILE, where / KEY_FILE
        try:
            if not is_directory(where):
                raise TlsError(f"{where} is not a directory with {CERTIFICATE_FILE}, {KEY_FILE} and {CA_FILE}")
            if not exists(certificate) and not exists(key):
                return cls(None, None, where / CA_FILE)
        except OSError as error:
            raise TlsError(f"{where} cannot be read: {(error.strerror or str(error)).lower()}") from error
        return cls(certificate, key, where / CA_FILE)

    def read(self) -> TlsMaterial:
        """Read a consistent version of the files. Raises TlsError if one is unreadable, or they do not match."""
        before = self.signature()
        for _ in range(10):  # retry if the directory's symlinks are switched during the read
            material, problem = self._read()
            after = self.signature()
            if after == before:
                if problem:
                    raise TlsError(problem)
                return material
            before = after
        raise TlsError(f"cannot read {self.ca} and the other TLS files: they keep changing")

    def signature(self) -> tuple[object, ...]:
        """Return a value that changes when any of the files changes."""
        return file_signature(self.certificate, self.key, self.ca)

    def _read(self) -> tuple[TlsMaterial, str]:
        """Return the files' contents and an error message, which is empty on success."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        path = self.ca
        try:
            authority = path.read_bytes()
            context.load_verify_locations(cadata=pem_text(authority) or "nothing")
            if self.certificate is None or self.key is None:
                return TlsMaterial(authority), ""
            path = self.certificate
            certificate = path.read_bytes()
            path = self.key
            key = path.read_bytes()
            if self.password is not None:
                key = _decrypt_key(key, self.key, self.password())
            context.load_cert_chain(self.certificate, self.key, password=self.password or _refuse_password)
        except ssl.SSLError as error:
            return TlsMaterial(b""), self._explain_error(path, error)
        except OSError as error:
            return TlsMaterial(b""), f"{path} cannot be read: {(error.strerror or str(error)).lower()}"
        except _KeyEncrypted:
            return TlsMaterial(b""), f"{path} is encrypted: use a key without a password"
        return TlsMaterial(authority, certificate, key), ""

    def _explain_error(self, path: Path, error: ssl.SSLError) -> str:
        for each in filter(None, (self.ca, self.certificate, self.key)):
            with suppress(OSError):  # OpenSSL reads the files itself, so they cannot be decoded for it
                data = each.read_bytes()
                if b"-----BEGIN" not in data and "-----BEGIN" in decode_text(data, errors="replace"):
                    return f"{each} is in {detect_encoding(data).upper()}: save it as UTF-8"
        if path == self.ca:
            return f"{path} contains no CA certificate"
        if error.reason == "KEY_VALUES_MISMATCH":
            return f"{self.key} is not the key of the certificate in {self.certificate}"
        with suppress(OSError, ValueError):
            first = ssl.PEM_cert_to_DER_cert(_first_certificate(pem_text((self.certificate or path).read_bytes())))
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=first)
            return f"{self.key} contains no private key"
        return f"{self.certificate} contains no certificate"


def ssl_context(protocol: int, files: TlsFiles) -> ssl.SSLContext:
    """Build an SSL context that treats the files as gRPC does. Raises TlsError if they cannot be used."""
    context = ssl.SSLContext(protocol)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.set_alpn_protocols(["h2"])
    try:
        context.load_verify_locations(cadata=pem_text(files.ca.read_bytes()) or "nothing")
        if files.certificate is not None:
            context.load_cert_chain(files.certificate, files.key, files.password or _refuse_password)
    except (OSError, _KeyEncrypted) as error:  # `TlsFiles.read` gives a more detailed message
        raise TlsError(f"{files.ca.parent}: {error}") from error
    return context


def diagnose_own_certificate(files: TlsFiles, *, as_server: bool = False, peers: bool = False) -> str:
    """Return why other parties would reject our certificate now, or "" if no problem is found.

    This checks the validity period of the certificate, and of its CA if our CA file contains that CA. With
    `as_server`, the certificate must also be valid as a node's server certificate. With `peers`, nodes that use
    our CA file must also accept the certificate.
    """
    # OpenSSL would prompt for the password
    if files.certificate is None or files.key is None or files.password is not None:
        return ""
    with suppress(TlsError, OSError):
        found = files.read()
        for trusted in (found.certificate, found.ca):
            reason = verify_in_memory(
                pem_text(trusted), str(files.certificate), str(files.key), as_server=as_server
            )
            if trusted is found.ca and reason in VALIDITY_ERRORS:  # the certificate itself is valid
                reason = f"its CA {reason}"
            elif trusted is found.ca and not peers:
                continue
            if reason:
                return f"{files.certificate}: {reason}"
    return ""


def name_to_verify(files: TlsFiles, host: str) -> str:
    """Return the name that the certificate of the node at `host` must have. A final dot is no part of it."""
    return (files.server_name or host).removesuffix(".")


def lacks_host(files: TlsFiles, host: str) -> bool:
    """Return whether parties that connect to `host` are certain to reject our certificate for its names."""
    if files.certificate is None or files.key is None or files.password is not None:
        return False
    with suppress(ValueError, OSError):  # the files are unusable, or `host` is no valid name
        trusted = pem_text(files.read().certificate)
        reason = verify_in_memory(trusted, str(files.certificate), str(files.key), as_server=True, host=host)
        return "mismatch" in reason
    return False


def verify_in_memory(trusted: str, certificate: str, key: str, *, as_server: bool = False, host: str = "") -> str:
    """Return why a party that trusts `trusted` (PEM) rejects the certificate file, or "" if it accepts it.

    This runs a TLS handshake in memory. The certificate is verified as a client certificate, and with `as_server`
    also as a server certificate, for `host` if that is given.
    """
    client_context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client_context.check_hostname = bool(host)
    for context, verifies in ((client_context, as_server), (server_context, True)):
        context.load_cert_chain(certificate, key)
        context.verify_mode = ssl.CERT_REQUIRED if verifies else ssl.CERT_NONE
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        context.load_verify_locations(cadata=trusted)
    to, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = server_context.wrap_bio(to, back, server_side=True)
    client = client_context.wrap_bio(back, to, server_hostname=host or None)
    for _ in range(4):
        for side in (client, server):
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                continue
            except ssl.SSLCertVerificationError as error:
                return VALIDITY_ERRORS_BY_CODE.get(error.verify_code, str(error.verify_message))
            except ssl.SSLError:
                return ""
    return ""


class Reloader(Generic[T]):
    """Caches the result of `make(files)`, and rebuilds it when the TLS files change.

    If the new files cannot be used, the old certificate stays in use and `problem` gives the reason. With
    `log_warnings`, the reason is also logged. A node (`is_node`) never replaces a certificate that its peers
    accept with a certificate that they would reject. `find_loss` is the last check of new files. It returns why
    they must not replace the current files, or "".
    """

    def __init__(
        self,
        files: TlsFiles,
        make: Callable[[TlsFiles], T],
        *,
        log_warnings: bool = False,
        is_node: bool = False,
        find_loss: Callable[[], str] = str,
    ) -> None:
        self.problem = ""
        self._files = files
        self._make = make
        self._log_warnings = log_warnings
        self._is_node = is_node
        self._find_loss = find_loss
        # Whether peers accept the current certificate, as far as a local check can determine.
        self._accepted_by_peers = False
        self._current: tuple[object, T] | None = None
        self._rejected_signature: object = None  # these files are not checked again before `_recheck_at`
        self._recheck_at = 0.0

    def __call__(self) -> T:
        """Return the current value. Raises TlsError or OSError if the files are unusable and nothing is cached."""
        signature = self._files.signature()
        if self._current is not None and self._current[0] == signature:
            self.problem = ""  # any rejected files have been reverted
        elif (
            self._current is None or self._rejected_signature != signature or time.monotonic() >= self._recheck_at
        ):
            try:
                made = self._make(self._files)
                reason = ""
                if self._is_node or self._current is not None:
                    reason = diagnose_own_certificate(self._files, as_server=self._is_node, peers=self._is_node)
                if self._current is not None:
                    is_fatal = self._accepted_by_peers or reason.endswith(VALIDITY_ERRORS)
                    refusal = reason if reason and is_fatal else self._find_loss()
                    if self._files.signature() != signature:  # the files changed while they were being read
                        return self._current[1]
                    if refusal:
                        raise TlsError(refusal)
            except (TlsError, OSError) as error:
                if self._current is None:
                    raise
                self._rejected_signature, self._recheck_at = signature, time.monotonic() + RECHECK_SECONDS
                if self._log_warnings and self.problem != str(error):
                    log.warning("cannot use the new TLS files, so the old certificate stays in use: %s", error)
                self.problem = str(error)
            else:
                self._current, self.problem = (signature, made), ""
                self._accepted_by_peers = self._is_node and not reason
        return self._current[1]


ContextReloader = Reloader[ssl.SSLContext]


class _KeyEncrypted(Exception):
    pass


def _decrypt_key(key: bytes, path: Path, password: str | bytes) -> bytes:
    """Decrypt a key in memory, because gRPC does not accept a password. Raises TlsError on failure."""
    try:
        from cryptography.hazmat.primitives import serialization as pem
    except ImportError:
        raise TlsError(missing_extra_message(f"{path}: an encrypted key", "tls")) from None
    try:
        opened = pem.load_pem_private_key(key, password.encode() if isinstance(password, str) else password)
    except (TypeError, ValueError) as error:
        raise TlsError(f"{path} cannot be decrypted with the given password: {error}") from None
    return opened.private_bytes(pem.Encoding.PEM, pem.PrivateFormat.PKCS8, pem.NoEncryption())


def pem_text(content: bytes) -> str:
    """Decode PEM for Python's `ssl`, which accepts only ASCII. CA bundles can have non-ASCII comments."""
    return content.decode("ascii", "ignore")


def pem_blocks(content: bytes, label: str) -> list[str]:
    """Return the PEM blocks that have this label, such as "CERTIFICATE"."""
    return re.findall(f"-----BEGIN {label}-----.+?-----END {label}-----", pem_text(content), re.DOTALL)


def _refuse_password() -> str:
    raise _KeyEncrypted


def _first_certificate(text: str) -> str:
    begin, end = "-----BEGIN CERTIFICATE-----", "-----END CERTIFICATE-----"
    found = text.partition(begin)[2].partition(end)[0]
    if not found:
        raise ssl.SSLError("none")
    return begin + found + end


@dataclass(frozen=True, slots=True)
class Access:
    """The TLS files and optional token with which a client, or a node, connects to a node.

    If the files are replaced by unusable files, the old credentials stay in use.

    Attributes:
        allow_plaintext: Fall back to plain text if the server does not use TLS.
        is_node: True if the credentials belong to a node.
        find_loss: See `Reloader`.
    """

    files: TlsFiles
    token: Callable[[], str] | None = None
    allow_plaintext: bool = False
    is_node: bool = False
    find_loss: Callable[[], str] = field(default=str, repr=False, compare=False)
    #: Returns the file contents that are currently in use.
    material: Reloader[TlsMaterial] = field(init=False, repr=False, compare=False)
    _context: Reloader[ssl.SSLContext] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "material", self.create_reloader(TlsFiles.read, log_warnings=True))
        object.__setattr__(self, "_context", self.create_reloader(partial(ssl_context, ssl.PROTOCOL_TLS_CLIENT)))

    def create_reloader(self, make: Callable[[TlsFiles], T], *, log_warnings: bool = False) -> Reloader[T]:
        """Return a `Reloader` that accepts the same new files as these credentials do."""
        return Reloader(
            self.files, make, log_warnings=log_warnings, is_node=self.is_node, find_loss=self.find_loss
        )

    def options(self) -> list[tuple[str, str]]:
        """Return the additional gRPC options for a new channel."""
        name = self.files.server_name
        return [("grpc.ssl_target_name_override", name)] if name else []

    def credentials(self) -> grpc.ChannelCredentials:
        """Return grpcio's credentials with the token. Raises TlsError if the files cannot be used."""
        authority, certificate, key = self.material()
        own = (key, certificate) if certificate else (GUEST_KEY, GUEST_CERTIFICATE)
        credentials = grpc.ssl_channel_credentials(authority, *own)
        if self.token is None:
            return credentials
        return grpc.composite_channel_credentials(credentials, grpc.access_token_call_credentials(self.token()))

    def context(self) -> ssl.SSLContext:
        """Return the SSL context for a connection that does not use grpcio. Raises TlsError for unusable files."""
        self.material()  # logs a warning if new files cannot be used
        return self._context()

    def metadata(self) -> dict[str, str]:
        """Return the headers that carry the token, if any. Raises TlsError if the token file cannot be read."""
        return {} if self.token is None else {"authorization": f"Bearer {self.token()}"}


def client_access(
    tls: str | os.PathLike[str] | TlsFiles | None = None,
    token: str | None = None,
    token_file: str | os.PathLike[str] | None = None,
) -> Access | None:
    """Return a client's credentials, or None for plain text. Missing arguments default to the environment.

    Raises TlsError if files are missing or unusable, or if a token is given without TLS.
    """
    if tls is None:
        tls = os.environ.get(TLS_VARIABLE)
    if token is None and token_file is None and tls:
        token_file = os.environ.get(TOKEN_VARIABLE) or None
    if not tls:
        if token is not None or token_file is not None:
            raise TlsError("a token is sent over TLS only: set tls to the directory that contains ca.crt")
        return None
    if token is not None and token_file is not None:
        raise TlsError("both token and token_file are given: use only one of them")
    files = tls if isinstance(tls, TlsFiles) else TlsFiles.from_directory(tls)
    get_token: Callable[[], str] | None = None
    if token_file is not None:
        path = Path(token_file).absolute()
        get_token = lambda: _read_token(path)  # noqa: E731
    elif token is not None:
        fixed = token
        get_token = lambda: fixed  # noqa: E731
    if get_token is not None:
        get_token()
    access = Access(files, get_token)
    access.material()
    return access


def _read_token(path: Path) -> str:
    try:
        token = decode_text(path.read_bytes()).strip()
    except (OSError, EncodingError) as error:
        raise TlsError(f"{path} cannot be read: {getattr(error, 'strerror', None) or error}") from error
    if not token or not (token.isascii() and token.isprintable()):
        raise TlsError(f"{path} contains no token")
    return token
