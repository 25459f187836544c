"""What the manual's procedures run on: an admin machine, three voters, a read replica, and a site's machine."""

from __future__ import annotations

import json
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from tests.campaigns.systemd.manual import ROOT
from tests.support.manual import read_blocks

NODES, REPLICA = (1, 2, 3), 7
ALL_NODES = (*NODES, REPLICA)


class CampaignError(Exception):
    """A command has failed, or has not had the effect that the manual promises."""


def require(condition: object, problem: str) -> None:
    if not condition:
        raise CampaignError(problem)


class Machines(ExitStack, ABC):
    """Machines that the admin machine reaches with `ssh`.

    Attributes:
        checkout: The release whose manual and files the operator uses.
        directory: The working directory on the admin machine. Its file `transcript` has all commands.
        store_variables: The bucket's credentials, or none if the backup is a directory.
    """

    #: No command or wait takes this long, even on an overloaded machine.
    timeout_seconds: float
    poll_seconds: float
    #: Node options for machines that share a few cores.
    timing_options: str

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.checkout = ROOT
        self.directory = directory
        self.store_variables: dict[str, str] = {}

    @abstractmethod
    def call(self, commands: str) -> tuple[int, str]:
        """Run commands on the admin machine, and return their exit status and output."""

    @abstractmethod
    def replace_nodes(self, *numbers: int) -> None:
        """Lose these machines with their disks, and install new ones."""

    @abstractmethod
    def fetch_metrics(self, number: int) -> str:
        """Return the metrics page of a machine's node."""

    @abstractmethod
    def find_machine(self, address: str) -> int:
        """Return the number of the machine whose node has this address."""

    @property
    def has_replica(self) -> bool:
        return (self.directory / f"replica-{REPLICA}.toml").exists()

    def read_blocks(self, page: str, heading: str, language: str = "sh") -> list[str]:
        """Return the code blocks of a section in the operator's manual."""
        return read_blocks(str(self.checkout / "docs" / page), heading, language)

    def run(self, commands: str) -> str:
        """Type commands on the admin machine, and return their output. Raises CampaignError if one fails."""
        status, output = self.call(commands)
        with (self.directory / "transcript").open("a") as transcript:
            print(f"$ {commands}\n{output}\n", file=transcript)
        require(not status, f"exit status {status}:\n{commands}\n{output[-3000:]}")
        return output

    def run_as_admin(self, commands: str) -> str:
        return self.run(f". ./admin.sh\n{commands}")

    def run_as(self, login: str, commands: str) -> str:
        return self.run(f"ssh {login} bash -e <<'END'\n{{\n{commands}\n}} </dev/null\nEND")

    def run_on(self, number: int, commands: str) -> str:
        return self.run_as(f"root@node-{number}", commands)

    def save(self, name: str, text: str) -> None:
        self.run(f"cat > {name} <<'END'\n{text}END")

    def save_store_variables(self) -> None:
        self.save("store.env", "".join(f"{name}={text}\n" for name, text in self.store_variables.items()))

    def read_status(self) -> Any:
        command = "raftstorage status --cluster $nodes --timeout 30s --json 2>/dev/null || true"
        return json.loads(self.call(f". ./admin.sh; {command}")[1])

    def wait_for(self, condition: Callable[[], object], what: str) -> None:
        deadline = time.monotonic() + self.timeout_seconds
        while not condition():
            require(time.monotonic() < deadline, f"timed out waiting for {what}")
            time.sleep(self.poll_seconds)
