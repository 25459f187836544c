"""Parses a large RequestBatch one request at a time, and checks the size of each request before parsing it.

A parsed message can take a hundred times its serialized size, and any request that waits would keep the whole
batch in memory.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import NamedTuple, final

from raftstorage.node.rpc.limits import MAX_REQUEST_BYTES
from raftstorage.node.service.requests import REQUESTS
from raftstorage.node.service.validation import MAX_BATCH
from raftstorage.node.transactions.errors import failure
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.util.splice import scan_fields

#: A large request's id, kind and payload must be among this many leading fields.
_MAX_SCANNED_FIELDS = 32


@final
class OversizedRequest(NamedTuple):
    """Stands in for a request that was too large to parse."""

    id: int
    failure: pb.Failure


class LazyRequests:
    """The requests of a serialized RequestBatch. Raises DecodeError when it reaches a malformed request."""

    def __init__(self, data: bytes) -> None:
        # One field more than MAX_BATCH is enough for the session to refuse the batch.
        self._fields = list(islice(scan_fields(memoryview(data)), MAX_BATCH + 1))

    def __len__(self) -> int:
        return len(self._fields)

    def __iter__(self) -> Iterator[pb.Request | OversizedRequest]:
        return self.parse(lambda name: False)

    def parse(self, is_allowed: Callable[[str], bool]) -> Iterator[pb.Request | OversizedRequest]:
        """Yield the requests. Only a kind that the caller `is_allowed` to send may exceed the default limit."""
        for number, value in self._fields:
            if number == pb.RequestBatch.REQUESTS_FIELD_NUMBER and isinstance(value, memoryview):
                yield _check_size(value, is_allowed) or pb.Request.FromString(value)  # type: ignore[arg-type]


class LargeBatch(NamedTuple):
    """A RequestBatch whose requests are not parsed yet."""

    requests: LazyRequests


Batch = pb.RequestBatch | LargeBatch


def parse_batch(data: bytes) -> Batch:
    """Parse a RequestBatch, lazily if it could hold an oversized request. Raises DecodeError."""
    return pb.RequestBatch.FromString(data) if len(data) <= MAX_REQUEST_BYTES else LargeBatch(LazyRequests(data))


def _check_size(request: memoryview, is_allowed: Callable[[str], bool]) -> OversizedRequest | None:
    """Check a serialized Request against the limit of its kind. The handler limits the payload."""
    if len(request) <= MAX_REQUEST_BYTES:
        return None
    request_id, name, payload_bytes = 0, "unknown", 0
    for number, value in islice(scan_fields(request), _MAX_SCANNED_FIELDS):
        field = pb.Request.DESCRIPTOR.fields_by_number.get(number)
        if isinstance(value, int):
            request_id = value if number == pb.Request.ID_FIELD_NUMBER else request_id
        elif field is not None and field.message_type is not None:
            name = field.name
            fields = field.message_type.fields_by_name
            payload_bytes = sum(_field_size(value, fields[each].number) for each in REQUESTS[name].payload_fields)
    size, limit = len(request) - payload_bytes, REQUESTS[name].max_bytes if is_allowed(name) else MAX_REQUEST_BYTES
    if size <= limit:
        return None
    return OversizedRequest(
        request_id, failure(pb.INVALID, f"the {name} request has {size} bytes; at most {limit} are allowed")
    )


def _field_size(message: memoryview, number: int) -> int:
    value = dict(islice(scan_fields(message), _MAX_SCANNED_FIELDS)).get(number)
    return len(value) if isinstance(value, memoryview) else 0
