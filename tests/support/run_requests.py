"""Reads the requests of a copy. The simulator uses this module, so it has types and needs no ZODB."""

from __future__ import annotations

from raftstorage.proto import storage_pb2 as pb


def list_commits(message: pb.Commit) -> list[pb.Commit]:
    """Return the commits of a request: those of its run, if it has one, and its own."""
    return [*pb.Run.FromString(message.run).commits, message]
