"""Interprets what the nodes report about their clocks. Does no I/O."""

from __future__ import annotations

from raftstorage.proto import admin_pb2 as pb


def cluster_time(reply: pb.StatusReply) -> float:
    """Return the time that the node uses for tids and for the times that it records."""
    return reply.clock + reply.clock_correction


def describe_leader_clock(leader: pb.StatusReply) -> str:
    """Return which time the leader uses while clocks differ, or "" if a majority agrees with its own clock."""
    if leader.clock_correction:
        return "The leader takes its timestamps from the median of the voters' clocks"
    if leader.is_clock_disputed:
        return "No majority agrees on the time, so the leader's clock may put wrong timestamps into the history"
    return ""
