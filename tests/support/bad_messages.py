"""Generates protobuf messages with bad field values from their descriptors, so that new fields are covered too."""

from __future__ import annotations

import math
import random
from collections.abc import Collection, Mapping, MutableMapping, MutableSequence, Sequence
from typing import Any

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message_factory import GetMessageClass
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.util.splice import field_header

#: Clears a terminal.
ESCAPE = "\x1b[2J"
#: The content of a field that no message declares.
UNKNOWN_CONTENT = b"content of an unknown field"
UNKNOWN_FIELD = field_header(9999, len(UNKNOWN_CONTENT)) + UNKNOWN_CONTENT
#: The fraction of the fields that get a bad value. The others are plausible, so that some requests are accepted.
BAD_FRACTION = 0.15

_LONG_IDS = ("_id", "old_primary_fenced", "token", "ticket")
_MAX_INTEGERS = {
    FieldDescriptor.CPPTYPE_INT32: (1 << 31) - 1,
    FieldDescriptor.CPPTYPE_UINT32: (1 << 32) - 1,
    FieldDescriptor.CPPTYPE_INT64: (1 << 63) - 1,
    FieldDescriptor.CPPTYPE_UINT64: (1 << 64) - 1,
    FieldDescriptor.CPPTYPE_ENUM: 99,
}


class BadMessages:
    """Builds messages. `known` has plausible values by field name, and every other string starts with `text`."""

    def __init__(
        self, rng: random.Random, text: str, known: Mapping[str, Sequence[Any]], omitted: Collection[str] = ()
    ) -> None:
        self._omitted = omitted
        self._rng = rng
        self._text = text
        self._known = known

    def build(self, descriptor: Descriptor) -> Any:
        rng, message = self._rng, GetMessageClass(descriptor)()
        fields = [
            field for field in descriptor.fields if not field.containing_oneof and field.name not in self._omitted
        ]
        # A message's first fields tend to be required, and a transaction's last fields make it a special case.
        fields = [field for field in fields if field.number <= 4 or rng.random() < 0.2]
        for field in fields + [rng.choice(oneof.fields) for oneof in descriptor.oneofs]:
            current = getattr(message, field.name)
            if isinstance(current, MutableSequence):
                current.extend(self._value(field) for _ in range(rng.randrange(3)))
            elif isinstance(current, MutableMapping):
                entry = self._value(field)
                if entry.DESCRIPTOR.fields_by_name["value"].message_type:
                    current[entry.key].CopyFrom(entry.value)
                else:
                    current[entry.key] = entry.value
            elif field.message_type:
                current.CopyFrom(self._value(field))
            else:
                setattr(message, field.name, self._value(field))
        message.MergeFromString(UNKNOWN_FIELD)
        return message

    def _value(self, field: FieldDescriptor) -> Any:
        rng = self._rng
        if field.message_type:
            return self.build(field.message_type)
        if field.type == field.TYPE_BOOL:
            return rng.random() < 0.25
        if rng.random() < BAD_FRACTION:
            return rng.choice(self._bad_values(field))
        if field.type not in (field.TYPE_BYTES, field.TYPE_STRING):
            return rng.choice((0, 0, 1, 5))
        if field.name == "transaction":
            return self.build(pb.Transaction.DESCRIPTOR).SerializeToString()
        if field.name in self._known:
            return rng.choice(self._known[field.name])
        if field.type == field.TYPE_STRING:
            return self._text
        return rng.randbytes(16) if field.name.endswith(_LONG_IDS) else rng.choice((0, 0, 1, 77)).to_bytes(8)

    def _bad_values(self, field: FieldDescriptor) -> Sequence[Any]:
        if field.type == field.TYPE_STRING:
            return "", *(self._text + end for end in (ESCAPE, "\n\0", "' [/x] <b>", " " * 5000, " " * 200_000))
        if field.type == field.TYPE_BYTES:
            return (
                b"",
                b"\1" * 7,
                b"\xff" * 8,
                b"\x7f" * 8,
                b"\1" * 9,
                ESCAPE.encode(),
                bytes(5000),
                bytes(300_000),
            )
        if field.cpp_type in _MAX_INTEGERS:
            return _MAX_INTEGERS[field.cpp_type], _MAX_INTEGERS[field.cpp_type] >> 1
        return math.nan, math.inf, -1.0, 1e38
