"""Closes the TLS connections that rely on a CA which the node no longer trusts."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Callable
from functools import lru_cache

from raftstorage.proto.transport.calls import Connection

log = logging.getLogger(__name__)

#: How often the node checks whether a CA has been withdrawn, while it has a TLS connection.
TRUST_CHECK_SECONDS = 2.0


class TrustMonitor:
    """Closes each connection that was opened while a CA was trusted that has since been withdrawn.

    Python 3.11 does not report which CA verified a certificate, so connections of the other CAs close too. They
    are opened again immediately. `current_context` returns an SSL context with the CAs that the node trusts now.
    """

    def __init__(self, current_context: Callable[[], ssl.SSLContext]) -> None:
        self._current_context = current_context
        #: The CAs that were trusted during each open connection's handshake.
        self._connections: dict[Connection, frozenset[bytes]] = {}
        self._timer: asyncio.TimerHandle | None = None

    def watch(self, connection: Connection) -> None:
        """Watch an incoming or outgoing connection until it closes. Call this on the event loop."""
        if (context := connection.transport.get_extra_info("sslcontext")) is not None:
            self._connections[connection] = _list_authorities(context)
            self._schedule_check()

    def _schedule_check(self) -> None:
        if self._connections and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(TRUST_CHECK_SECONDS, self._close_untrusted)

    def _close_untrusted(self) -> None:
        self._timer = None
        self._connections = {each: cas for each, cas in self._connections.items() if each.close_error is None}
        if not self._connections:
            return
        self._schedule_check()
        trusted = _list_authorities(self._current_context())
        untrusted = [each for each, cas in self._connections.items() if not cas <= trusted]
        if untrusted:
            log.info("a CA has been withdrawn: closing the connections that were opened while it was trusted")
        for connection in untrusted:
            connection.abort(ConnectionError("a CA has been withdrawn"))


@lru_cache(maxsize=4)
def _list_authorities(context: ssl.SSLContext) -> frozenset[bytes]:
    return frozenset(context.get_ca_certs(binary_form=True))
