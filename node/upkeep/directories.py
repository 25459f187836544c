"""Checks that this node could write the directories of its jobs, before it becomes the leader and runs them."""

from __future__ import annotations

import logging
import os
import stat
import threading
import time
from contextlib import suppress
from pathlib import Path

from raftstorage.node.upkeep.options import UpkeepOptions, resolve_links
from raftstorage.proto.settings.upkeep import UNRESOLVED
from raftstorage.proto.stores.locations import parse_location

log = logging.getLogger(__name__)

CHECK_INTERVAL_SECONDS = 10.0
#: A check that has not returned after this long is reported, because its mount probably hangs.
MAX_CHECK_SECONDS = 30.0
HUNG = "its file system does not respond"


def find_write_obstacle(directory: Path) -> str:
    """Return why this process could not write to `directory`, or "". Creates nothing, and blocks on a hung mount.

    A job creates a missing directory, so the nearest parent that exists decides.
    """
    for path in (directory, *directory.parents):
        try:
            if not stat.S_ISDIR(path.stat().st_mode):
                return "not a directory"
            if os.access(path, os.W_OK | os.X_OK):
                return ""
            cause = "read-only file system" if os.statvfs(path).f_flag & os.ST_RDONLY else "permission denied"
            return cause if path == directory else f"it does not exist, and cannot be created: {cause}"
        except FileNotFoundError:
            continue
        except OSError as error:
            return (error.strerror or type(error).__name__).lower()
    return ""


class DirectoryMonitor:
    """Checks each store that is a directory in a daemon thread of its own, for which the node never waits.

    Attributes:
        stores: A copy of `UpkeepOptions.stores`, in which each directory is resolved as soon as it responds.
    """

    def __init__(self, options: UpkeepOptions) -> None:
        self.stores = dict(options.stores)
        self._written = options.settings.keys()  # a node that does not offload only reads its blob store
        locations = {option: parse_location(each.removesuffix(UNRESOLVED)) for option, each in self.stores.items()}
        self._directories = {option: path for option, path in locations.items() if isinstance(path, Path)}
        self._obstacles = {key: HUNG if each.endswith(UNRESOLVED) else "" for key, each in self.stores.items()}
        #: By option, the monotonic time at which the running check began, or None between checks.
        self._checking_since: dict[str, float | None] = dict.fromkeys(self._directories)
        self._stopped = threading.Event()

    def start(self) -> None:
        for option in self._directories:
            with suppress(RuntimeError):  # the process may start no more threads, and advice must not stop a node
                threading.Thread(target=self._watch, args=(option,), name=f"check-{option}", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()

    def list_obstacles(self) -> dict[str, str]:
        """Return, by option, why a directory could not be written. The reasons contain no path."""
        obstacles, now = dict(self._obstacles), time.monotonic()
        for option, since in self._checking_since.items():
            if since is not None and now - since > MAX_CHECK_SECONDS:
                obstacles[option] = HUNG
        return {option: obstacle for option, obstacle in obstacles.items() if obstacle}

    def _watch(self, option: str) -> None:
        directory = self._directories[option]
        if self._obstacles[option]:
            log.warning("starting without the %s directory %s (%s)", option, directory, HUNG)
        while not self._stopped.is_set():
            self._checking_since[option] = time.monotonic()
            obstacle = find_write_obstacle(directory)
            if self.stores[option].endswith(UNRESOLVED):
                self.stores[option] = resolve_links(str(directory))
            if self.stores[option].endswith(UNRESOLVED):
                obstacle = obstacle or HUNG
            elif option not in self._written:
                obstacle = ""
            if obstacle and obstacle != self._obstacles[option]:
                log.warning("this node cannot write to its %s directory %s (%s)", option, directory, obstacle)
            self._obstacles[option], self._checking_since[option] = obstacle, None
            self._stopped.wait(CHECK_INTERVAL_SECONDS)
