"""The site that the manual's procedures move and operate, and a record of the uploads that it must serve."""

from __future__ import annotations

import itertools
import random
import threading
from abc import ABC, abstractmethod
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from tests.campaigns.systemd.machines import Machines, require

LOGIN = "plone@site"
UPLOAD_SIZES = (1_000, 300_000, 20_000)


class Site(ABC):
    """A site that starts on its old database: `Data.fs` and `blobs` in the home directory of LOGIN.

    Attributes:
        uploads: The content of each acknowledged upload, by name.
    """

    def __init__(self, machines: Machines) -> None:
        self.machines = machines
        self.uploads: dict[str, bytes] = {}
        self._numbers = itertools.count()

    @abstractmethod
    def start(self, variables: str) -> None:
        """Start the new instance in a shell that has run `variables`."""

    @abstractmethod
    def stop(self) -> None:
        """Stop the new instance."""

    @abstractmethod
    def stop_old(self) -> None:
        """Stop the old instance and its database."""

    @abstractmethod
    def put(self, name: str, content: bytes | None) -> None:
        """Add an upload, or delete it if `content` is None. Uses the new instance if it runs, or else the old."""

    @abstractmethod
    def download_all(self) -> dict[str, bytes]: ...

    def run(self, commands: str) -> str:
        return self.machines.run_as(LOGIN, commands)

    def upload(self) -> None:
        number = next(self._numbers)
        content = random.Random(number).randbytes(UPLOAD_SIZES[number % len(UPLOAD_SIZES)])
        self.put(f"upload-{number}", content)
        self.uploads[f"upload-{number}"] = content

    def check(self) -> None:
        found = self.download_all()
        wrong = sorted({name for name, _ in found.items() ^ self.uploads.items()})
        require(not wrong, f"these uploads are missing, unexpected or different: {wrong}")
        print(f"  the site serves exactly its {len(found)} uploads", flush=True)

    @contextmanager
    def editing(self) -> Iterator[None]:
        """Upload before, during and after the block, and then check all uploads. No request may fail."""
        stop = threading.Event()

        def edit() -> None:
            while not stop.wait(2 * self.machines.poll_seconds):
                self.upload()

        self.upload()
        with ThreadPoolExecutor(1) as thread:
            editor = thread.submit(edit)
            try:
                yield
            finally:
                stop.set()
            editor.result()
        self.upload()
        self.check()
