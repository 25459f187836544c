"""The record that a transaction is a part of a joint commit. Backups and secondary sites copy it."""

from __future__ import annotations

from typing import NamedTuple

from raftstorage.proto import storage_pb2 as pb


class JointPart(NamedTuple):
    """A transaction's position, from 0, among the `total` parts of a joint commit that have changed objects."""

    position: int
    total: int


def read_joint_part(message: pb.CommittedTransaction | pb.Transaction) -> JointPart | None:
    return JointPart(message.joint_position, message.joint_parts) if message.joint_parts else None
