"""Rules for every field of a request that the leader may copy into the log, where operators later read it.

The rules follow the protobuf descriptors, so they also cover a field that has no check in `validation.py`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from google.protobuf.message import Message
from raftstorage.node.service.validation import invalid
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.util.text import sanitize_text

MAX_STRING_CHARS = 1000
#: These fields quote an error. They are shortened instead of refused, so that the error is still reported.
ERROR_TEXT_FIELDS = frozenset({"problem", "replication_error"})


def clean_fields(message: Message) -> pb.Failure | None:
    """Discard unknown fields and shorten error texts, in place. Returns a failure if another field is invalid."""
    message.DiscardUnknownFields()
    for field, content in message.ListFields():
        if field.name in ERROR_TEXT_FIELDS and isinstance(content, str):
            setattr(message, field.name, sanitize_text(content.replace("\n", " "), MAX_STRING_CHARS))
        elif field.type != field.TYPE_BYTES:
            is_repeated = isinstance(content, Sequence) and not isinstance(content, str)
            for value in content if is_repeated else (content,):
                if problem := _clean_value(field.name, value):
                    return problem
    return None


def _clean_value(name: str, value: object) -> pb.Failure | None:
    if isinstance(value, Message):
        return clean_fields(value)
    if isinstance(value, str) and not (len(value) <= MAX_STRING_CHARS and value.isprintable()):
        return invalid(f"{name} must consist of at most {MAX_STRING_CHARS} printable characters")
    if isinstance(value, float) and not math.isfinite(value):
        return invalid(f"{name} must be a finite number, not {value}")
    return None
