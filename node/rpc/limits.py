"""Limits on the size of a request message, and on the calls and buffers of one tenant.

A *tenant* consists of the callers that have only scoped roles, for the same set of databases.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from raftstorage.proto.transport.channels import MAX_MESSAGE_BYTES
from raftstorage.proto.transport.relay import MAX_CHUNK_BYTES

#: The size limit of a request, unless its method or its kind declares another limit.
MAX_REQUEST_BYTES = 64 << 10
#: The size limit of a session's RequestBatch. Clients fill a batch with up to 8 MiB of requests.
MAX_REQUEST_BATCH_BYTES = 9 << 20
#: The memory that the unhandled requests and unread responses of one tenant may use.
MAX_TENANT_BUFFER_BYTES = 128 << 20
#: The tenants' buffers are measured each time that the server has buffered this many bytes.
CHECK_INTERVAL_BYTES = 16 << 20

_MESSAGE_LIMITS: Mapping[str, int] = {
    "raftstorage.v1.Peers/Exchange": MAX_MESSAGE_BYTES,
    "raftstorage.v1.Peers/Snapshot": MAX_MESSAGE_BYTES,
    "raftstorage.v1.Storage/Session": MAX_REQUEST_BATCH_BYTES,
    "raftstorage.v1.Storage/Calls": 2 * MAX_REQUEST_BYTES,
    "raftstorage.v1.Storage/Relay": MAX_CHUNK_BYTES + 16,
    "raftstorage.v1.Admin/ChangeDatabases": 1 << 20,
}

#: The names of a tenant's databases.
Tenant = frozenset[str]
#: The callers that are not authenticated yet share the buffer limit of one tenant.
UNAUTHENTICATED: Tenant = frozenset()


def message_limit(method: str) -> int:
    """Return the size limit of the request messages of a gRPC method."""
    return _MESSAGE_LIMITS.get(method, MAX_REQUEST_BYTES)


class LimitedCall(Protocol):
    """The part of `ServerCall` that `TenantLimiter` uses."""

    def buffered_bytes(self) -> int: ...

    def reset(self, reason: str) -> None: ...


class ExtraConnection:
    """A connection that a call has caused. It counts as another call of the tenant, and has no buffers."""

    def buffered_bytes(self) -> int:
        return 0

    def reset(self, reason: str) -> None:
        """Do nothing. The connection ends with its call."""


class TenantLimiter:
    """Keeps one tenant from using up the connections or the memory of a server."""

    def __init__(self, max_connections: int) -> None:
        self._max_connections = max_connections
        self._calls: dict[Tenant, set[LimitedCall]] = {}
        self._tenants: dict[LimitedCall, Tenant] = {}
        self._unchecked_bytes = 0

    def has_room(self, tenant: Tenant) -> bool:
        """Return whether the tenant has fewer calls than half of the connections that other tenants leave."""
        all_calls = len(self._tenants) - len(self._calls.get(UNAUTHENTICATED, ()))
        return all_calls + len(self._calls.get(tenant, ())) < self._max_connections

    def add(self, call: LimitedCall, tenant: Tenant) -> None:
        self._tenants[call] = tenant
        self._calls.setdefault(tenant, set()).add(call)

    def discard(self, call: LimitedCall) -> None:
        if (tenant := self._tenants.pop(call, None)) is not None:
            self._calls[tenant].remove(call)
            if not self._calls[tenant]:
                del self._calls[tenant]

    def record_buffered(self, size: int) -> None:
        """Count bytes that any call has buffered, and periodically enforce the buffer limit."""
        self._unchecked_bytes += size
        if self._unchecked_bytes >= CHECK_INTERVAL_BYTES:
            self._unchecked_bytes = 0
            self._enforce_buffer_limit()

    def _enforce_buffer_limit(self) -> None:
        """Reset the largest calls of each tenant that is over its limit. Their clients reconnect and retry."""
        for calls in self._calls.values():
            total = 0
            for call in sorted(calls, key=lambda call: call.buffered_bytes()):
                total += call.buffered_bytes()
                if total > MAX_TENANT_BUFFER_BYTES:
                    call.reset(
                        f"its caller's buffered requests and responses exceed {MAX_TENANT_BUFFER_BYTES} bytes"
                    )
