"""A mock of a volume's snapshot."""

import shutil

from raftstorage.node.engine.schema import seal, unseal
from raftstorage.proto.raft_pb2 import RestartRecord


def copy_volume(source, target):
    """Copy a node's directory so that it looks like a block-level copy, in which inode numbers stay the same."""
    shutil.copytree(source, target)
    starts = RestartRecord.FromString(unseal("starts", b"", (target / "starts").read_bytes()))
    starts.inode = (target / "lock").stat().st_ino
    (target / "starts").write_bytes(seal(starts.SerializeToString()))
    return target
