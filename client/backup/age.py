"""The age v1 file format (https://c2sp.org/age) for X25519 keys, on the primitives of `cryptography`.

A header wraps a random file key. The payload follows in chunks, each of which can be decrypted on its own.
"""

from __future__ import annotations

import base64
import hmac
import re
import secrets
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple, Self

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from typing_extensions import override

FILE_KEY_BYTES = NONCE_BYTES = TAG_BYTES = 16
CHUNK_BYTES = 64 << 10
ENCRYPTED_CHUNK_BYTES = CHUNK_BYTES + TAG_BYTES

_VERSION = b"age-encryption.org/v1"
_BODY_COLUMNS = 64
_STANZA = re.compile(rb"->((?: [!-~]+)+)\n((?:[A-Za-z0-9+/]{64}\n)*[A-Za-z0-9+/]{0,63}\n)")
_HEADER = re.compile(
    rb"%b\n(?P<stanzas>(?:%b)+)--- (?P<mac>[A-Za-z0-9+/]{43})\n(?P<nonce>.{%d})"
    % (re.escape(_VERSION), _STANZA.pattern, NONCE_BYTES),
    re.DOTALL,
)


class InvalidFile(Exception):
    """A file is malformed or fails authentication. The message is a clause about the file."""


class Stanza(NamedTuple):
    """An entry of a header. The first argument is its type, and readers ignore types that they do not know."""

    arguments: Sequence[bytes]
    body: bytes

    def encode(self) -> bytes:
        text = _encode_base64(self.body)
        lines = (text[start : start + _BODY_COLUMNS] for start in range(0, len(text) + 1, _BODY_COLUMNS))
        return b"\n".join([b" ".join([b"->", *self.arguments]), *lines, b""])


class Header(NamedTuple):
    """Everything before a file's first chunk, which includes the payload's nonce."""

    stanzas: Sequence[Stanza]
    mac: bytes
    nonce: bytes

    @classmethod
    def create(cls, stanzas: Sequence[Stanza], file_key: bytes, nonce: bytes) -> Self:
        mac = hmac.digest(_derive_key(file_key, b"", b"header"), _encode_up_to_mac(stanzas), "sha256")
        return cls(stanzas, mac, nonce)

    @classmethod
    def parse(cls, data: bytes) -> Self:
        """Parse the start of a file. Only the encoding that `encode` produces is valid. Raises InvalidFile."""
        found = _HEADER.match(data)
        if found is None:
            raise InvalidFile("it has no valid age header")
        stanzas = [
            Stanza(arguments.split(), _decode_base64(body.replace(b"\n", b"")))
            for arguments, body in _STANZA.findall(found["stanzas"])
        ]
        return cls(stanzas, _decode_base64(found["mac"]), found["nonce"])

    def encode(self) -> bytes:
        return b"%b %b\n%b" % (_encode_up_to_mac(self.stanzas), _encode_base64(self.mac), self.nonce)


class Identity:
    """An X25519 secret key, which wraps file keys for itself."""

    def __init__(self, secret: bytes) -> None:
        self._private = X25519PrivateKey.from_private_bytes(secret)
        self._recipient = self._private.public_key()

    def create_file_key(self) -> tuple[bytes, Stanza]:
        """Return a new file key, and the stanza that wraps it."""
        file_key, ephemeral = secrets.token_bytes(FILE_KEY_BYTES), X25519PrivateKey.generate()
        share = ephemeral.public_key().public_bytes_raw()
        body = self._wrapping_cipher(ephemeral.exchange(self._recipient), share).encrypt(bytes(12), file_key, None)
        return file_key, Stanza([b"X25519", _encode_base64(share)], body)

    def unwrap_file_key(self, header: Header) -> bytes | None:
        """Verify a header and return its file key, or None if it is for other identities. Raises InvalidFile."""
        for (kind, *arguments), body in header.stanzas:
            if kind != b"X25519":
                continue
            if len(arguments) != 1 or len(body) != FILE_KEY_BYTES + TAG_BYTES:
                raise InvalidFile("its header has a malformed X25519 stanza")
            share = _decode_base64(arguments[0])
            try:
                shared_secret = self._private.exchange(X25519PublicKey.from_public_bytes(share))
            except ValueError:  # the share has the wrong length, or is a point of low order
                raise InvalidFile("its header has an invalid X25519 share") from None
            with suppress(InvalidTag):
                file_key = self._wrapping_cipher(shared_secret, share).decrypt(bytes(12), body, None)
                if not hmac.compare_digest(header.mac, Header.create(header.stanzas, file_key, header.nonce).mac):
                    raise InvalidFile("its header was changed")
                return file_key
        return None

    def _wrapping_cipher(self, shared_secret: bytes, share: bytes) -> ChaCha20Poly1305:
        salt = share + self._recipient.public_bytes_raw()
        return ChaCha20Poly1305(_derive_key(shared_secret, salt, _VERSION + b"/X25519"))


class _ChunkStream:
    """Transforms a payload that arrives in pieces of any size, beginning at the chunk number `first_chunk`."""

    _input_chunk_bytes: int

    def __init__(self, payload_key: bytes, first_chunk: int = 0) -> None:
        self._cipher = ChaCha20Poly1305(payload_key)
        self._number = first_chunk
        self._pending = b""  # even a full chunk waits here, until more data shows that it is not the final chunk

    def update(self, data: bytes) -> Iterable[bytes]:
        """Add input, and yield the output of each chunk that it completes. The result must be consumed."""
        size, view = self._input_chunk_bytes, memoryview(data)
        missing = size - len(self._pending)
        chunk: bytes | memoryview = self._pending + view[:missing]
        for start in range(missing, len(view), size):
            yield self._transform(chunk, self._number.to_bytes(11) + b"\0")
            self._number += 1
            chunk = view[start : start + size]
        self._pending = bytes(chunk)

    def finalize(self) -> bytes:
        """Return the output of the final chunk."""
        return self._transform(self._pending, self._number.to_bytes(11) + b"\1")

    def _transform(self, chunk: bytes | memoryview, nonce: bytes) -> bytes:
        raise NotImplementedError


class Encryptor(_ChunkStream):
    """Encrypts a payload. A payload key must be used for only one encryptor."""

    _input_chunk_bytes = CHUNK_BYTES

    @override
    def _transform(self, chunk: bytes | memoryview, nonce: bytes) -> bytes:
        return self._cipher.encrypt(nonce, chunk, None)


class Decryptor(_ChunkStream):
    """Decrypts a payload, and returns only authenticated data. Both methods raise InvalidFile."""

    _input_chunk_bytes = ENCRYPTED_CHUNK_BYTES

    @override
    def _transform(self, chunk: bytes | memoryview, nonce: bytes) -> bytes:
        try:
            data = self._cipher.decrypt(nonce, chunk, None)
        except InvalidTag:
            raise InvalidFile("it was changed or truncated after it was encrypted") from None
        if self._number and not data:
            raise InvalidFile("it ends with an empty chunk")
        return data


def derive_payload_key(file_key: bytes, nonce: bytes) -> bytes:
    return _derive_key(file_key, nonce, b"payload")


def plaintext_size(encrypted_size: int) -> int:
    """Return the size of the data in chunks of this total size, or -1 if no valid payload has that size."""
    if encrypted_size == TAG_BYTES:
        return 0
    full_chunks, rest = divmod(encrypted_size, ENCRYPTED_CHUNK_BYTES)
    if encrypted_size <= 0 or 0 < rest <= TAG_BYTES:
        return -1
    return full_chunks * CHUNK_BYTES + max(rest - TAG_BYTES, 0)


def _derive_key(secret: bytes, salt: bytes, info: bytes) -> bytes:
    return HKDF(SHA256(), 32, salt, info).derive(secret)


def _encode_up_to_mac(stanzas: Sequence[Stanza]) -> bytes:
    return b"%b\n%b---" % (_VERSION, b"".join(stanza.encode() for stanza in stanzas))


def _encode_base64(data: bytes) -> bytes:
    return base64.b64encode(data).rstrip(b"=")


def _decode_base64(text: bytes) -> bytes:
    with suppress(ValueError):
        data = base64.b64decode(text + b"=" * (-len(text) % 4))
        if _encode_base64(data) == text:
            return data
    raise InvalidFile("its header has invalid base64")
