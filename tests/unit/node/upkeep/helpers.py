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
def break_mount(directory, error=None, resolve_seconds=0.2):
    """A mock of a mount: inside the block, `stat` hangs for any path below `directory`, or raises `error`."""
    mounted = threading.Event()

    def wait_first(function):
        def call(path, *arguments, **options):
            if str(path).startswith(f"{directory}/"):
                assert threading.current_thread().daemon, "the node would wait for the mount"
                if error:
                    raise error
                mounted.wait()
            return function(path, *arguments, **options)

        return call

    with patch.multiple(os, stat=wait_first(os.stat), lstat=wait_first(os.lstat)):
        try:
            with patch("raftstorage.node.upkeep.options.MAX_RESOLVE_SECONDS", resolve_seconds):
                yield
        finally:
            mounted.set()
