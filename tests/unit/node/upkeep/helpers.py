"""Builds upkeep options as a node does."""

import os
import threading
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from raftstorage.node.upkeep.options import UpkeepOptions
from raftstorage.proto.settings.node_flags import NodeFlags


def upkeep(**flags):
    return UpkeepOptions.from_flags(NodeFlags(0, Path("unused"), **flags))


@contextmanager
def hang_mount(directory):
    """A mock of a hung mount: inside the block, `stat` waits for any path below `directory`."""
    mounted = threading.Event()

    def wait_first(function):
        def call(path, *arguments, **options):
            if str(path).startswith(f"{directory}/"):
                assert threading.current_thread().daemon, "the node would wait for the mount"
                mounted.wait()
            return function(path, *arguments, **options)

        return call

    with patch.multiple(os, stat=wait_first(os.stat), lstat=wait_first(os.lstat)):
        try:
            with patch("raftstorage.node.upkeep.options.MAX_RESOLVE_SECONDS", 0.2):
                yield
        finally:
            mounted.set()
