"""The key of an encrypted backup, and the format of its file, which is an age identity file."""

from __future__ import annotations

import hmac
import os
import stat
from pathlib import Path

from raftstorage.proto.util import bech32
from raftstorage.proto.util.encoding import decode_text

IDENTITY_BYTES = 32
MAX_KEY_FILE_BYTES = 64 << 10
_PREFIX = "age-secret-key-"


class BackupKey:
    """An age X25519 identity, and the values that a backup derives from it."""

    def __init__(self, identity: bytes) -> None:
        self.identity = identity
        #: A public name for the key. It distinguishes a wrong key from a corrupt file.
        self.id = self._derive(b"key-id")[:8].hex()

    def hide_digest(self, sha256: bytes) -> bytes:
        """Return a blob's keyed digest. Its SHA-256 would show anyone whether the backup has a known file."""
        return self._derive(b"blob", sha256)

    def authenticate(self, file_key: bytes, name: str) -> bytes:
        """Return the proof that a holder of this key has chosen `file_key` for the file `name`."""
        return self._derive(b"file", file_key + name.encode())

    def _derive(self, purpose: bytes, data: bytes = b"") -> bytes:
        return hmac.digest(self.identity, b"raftstorage/%b\0%b" % (purpose, data), "sha256")


def format_key(key: BackupKey) -> str:
    """Return the contents of a key file."""
    return f"# RaftStorage backup key {key.id}\n{bech32.encode(_PREFIX, key.identity).upper()}\n"


def load_key(location: str | os.PathLike[str]) -> BackupKey:
    """Read a file from `backup keygen` or `age-keygen`. Raises ValueError, which never quotes the contents."""
    if f"{_PREFIX}1".upper() in str(location):
        raise ValueError("a key was given instead of a key file: save the key in a file, and give its path")
    problem = f"cannot use the key file {location}"
    path = Path(os.path.expanduser(location))  # noqa: PTH111 - Path.expanduser raises for an unknown user
    try:
        if not stat.S_ISREG(path.stat().st_mode):  # a command reads the file more than once
            raise ValueError(f"{problem}: it must be a regular file, not a directory or a pipe")
        with path.open("rb") as file:
            text = decode_text(file.read(MAX_KEY_FILE_BYTES), errors="replace")
    except OSError as error:
        raise ValueError(f"{problem}: {error.strerror}") from None
    lines = [line for line in map(str.strip, text.lower().splitlines()) if line and not line.startswith("#")]
    if len(lines) != 1 or not lines[0].startswith(f"{_PREFIX}1"):
        raise ValueError(
            f"{problem}: it must contain exactly one key, which starts with AGE-SECRET-KEY-1. Use the file that "
            "`raftstorage backup keygen` created"
        )
    try:
        identity = bech32.decode(_PREFIX, lines[0])
    except ValueError:
        identity = b""
    if len(identity) != IDENTITY_BYTES:
        raise ValueError(f"{problem}: the key is mistyped or incomplete. Compare it with another copy")
    return BackupKey(identity)
