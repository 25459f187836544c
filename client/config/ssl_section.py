"""The ZConfig datatype for the `<ssl>` section inside `<raftstorage>`, which client/ssl/component.xml defines."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from typing import Any

from raftstorage.proto.transport.tls import CA_FILE, TlsFiles
from raftstorage.proto.util.presence import is_directory


def parse_ssl_section(section: Any) -> TlsFiles:
    """Convert an `<ssl>` section to TlsFiles.

    Raises ValueError for invalid keys. ZConfig reports that error with the line number.
    """
    if not section.check_hostname:
        raise ValueError(
            "check-hostname cannot be turned off: set server-hostname to a host name that is in every "
            "node's certificate"
        )
    ca_path = Path(section.authenticate)
    certificate = Path(section.certificate)
    return TlsFiles(
        certificate,
        Path(section.key) if section.key else certificate,
        ca_path / CA_FILE if is_directory(ca_path) else ca_path,
        server_name=section.server_hostname or "",
        password=_import_function(section.password_function) if section.password_function else None,
    )


def _import_function(name: str) -> Any:
    module, _, attribute = name.rpartition(".")
    try:
        return getattr(import_module(module), attribute)
    except (ImportError, ValueError, AttributeError) as error:
        raise ValueError(f"cannot import password-function {name}: {error}") from None
