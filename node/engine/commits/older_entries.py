"""Decodes log entries as the releases before feature level 13 do.

Their leaders copy a client's Transaction or SiteRequest into the log with its unknown fields, and their replicas
ignore those fields. A level check is enough to ignore a new scalar field. A new message field acts earlier, in the
decoder: it can be malformed, or replace another member of its oneof. Leaders now discard unknown fields.
"""

from __future__ import annotations

from functools import cache
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.message import DecodeError
from raftstorage.proto import storage_pb2 as pb

_NEW_MESSAGE_FIELDS = {("Transaction", "in_place"), ("SiteRequest", "source"), ("Follow", "position")}


def parse_older_transaction(body: bytes) -> pb.Transaction | None:
    """Decode a Transaction without its new message fields. Returns None if the rest is malformed."""
    if (transaction := _parse("Transaction", body)) is None:
        return None
    transaction.ClearField("in_place")
    return pb.Transaction.FromString(transaction.SerializeToString())


def parse_older_command(data: bytes) -> pb.Command | None:
    """Decode a Command without its SiteRequest's new message fields. Returns None if the rest is malformed."""
    if (command := _parse("Command", data)) is None:
        return None
    request = command.site.request
    if request.source:
        request.ClearField("source")
    if request.follow.position:
        request.follow.ClearField("position")
    return pb.Command.FromString(command.SerializeToString())


def _parse(name: str, data: bytes) -> Any:
    descriptor = _build_pool().FindMessageTypeByName(f"{pb.DESCRIPTOR.package}.{name}")
    try:
        return message_factory.GetMessageClass(descriptor).FromString(data)
    except DecodeError:
        return None


@cache
def _build_pool() -> Any:
    """Return the descriptors of storage.proto, with each new message field as plain bytes outside any oneof."""
    file = descriptor_pb2.FileDescriptorProto.FromString(pb.DESCRIPTOR.serialized_pb)
    for message in file.message_type:
        for field in message.field:
            if (message.name, field.name) in _NEW_MESSAGE_FIELDS:
                field.type = field.TYPE_BYTES
                field.ClearField("type_name")
                field.ClearField("oneof_index")
    pool: Any = descriptor_pool.DescriptorPool()
    for dependency in pb.DESCRIPTOR.dependencies:
        pool.AddSerializedFile(dependency.serialized_pb)
    pool.AddSerializedFile(file.SerializeToString())
    return pool
