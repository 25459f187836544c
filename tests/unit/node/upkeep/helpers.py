"""Builds upkeep options as a node does."""

from pathlib import Path

from raftstorage.node.upkeep.options import UpkeepOptions
from raftstorage.proto.settings.node_flags import NodeFlags


def upkeep(**flags):
    return UpkeepOptions.from_flags(NodeFlags(0, Path("unused"), **flags))
