"""What an operation and a condition share during one run."""

from __future__ import annotations

import functools
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import ZODB
from raftstorage.client import ClientStorage
from raftstorage.proto.transport.tls import TLS_VARIABLE

from tests.bench.program import Program
from tests.campaigns.grid.cluster import LEADER, GridCluster, name_zone
from tests.campaigns.grid.content import SITE_DATABASE
from tests.campaigns.grid.fixtures import Fixtures
from tests.campaigns.grid.network import Network
from tests.campaigns.grid.oracle import Reference
from tests.campaigns.grid.sites import Site
from tests.support.released import Release

read_reference = functools.lru_cache(4)(Reference)


@dataclass
class Stage:
    """One side's run of a cell. `stack` cleans up after it."""

    fixtures: Fixtures
    release: Release
    old_release: Release
    site: Site
    cluster: GridCluster
    directory: Path
    stack: ExitStack
    network: Network
    #: Whether the operation runs on the slow link throughout.
    is_slow: bool
    #: The further environment of the operation's client.
    client_variables: dict[str, str] = field(default_factory=dict)
    #: Set when the operation begins to send its data. The time to a fault is counted from then.
    is_sending: threading.Event = field(default_factory=threading.Event)
    #: The node that the oracle reads. It is the one that has had the most to catch up with.
    checked_node: int = LEADER
    #: The environment of the bystanders, if they do not run the release.
    bystander_variables: dict[str, str] = field(default_factory=dict)

    @property
    def temporary(self) -> Path:
        """The TMPDIR of all processes of the run."""
        return self.directory / "tmp"

    @property
    def thread_calls(self) -> Path:
        """The file with the calls of the other threads of the operation's client, if it has any."""
        return self.directory / "thread-calls.log"

    @property
    def reference(self) -> Reference:
        """The content of the site before the operation."""
        return read_reference(self.fixtures.build_source(self.site))

    def start_program(self, module: str, *arguments: object, log: str = "", **variables: str) -> Program:
        """Start a module of this package with the release, as a writer unless `variables` say otherwise.

        `log` names its log, if that is not `module`.
        """
        defaults = {"TMPDIR": str(self.temporary), TLS_VARIABLE: str(self.fixtures.tls.writer)}
        environment = self.release.add_to_environment(**defaults | variables)
        with self.find_log(log or module).open("a") as errors:
            program = Program(f"{__package__}.{module}", *arguments, env=environment, stderr=errors)
        self.stack.enter_context(program)
        self.stack.callback(program.kill)
        return program

    @property
    def operator_variables(self) -> dict[str, str]:
        return {TLS_VARIABLE: str(self.fixtures.tls.operator)}

    def create_unchecked_tmpdir(self) -> dict[str, str]:
        """Return the environment of a process whose temporary files say nothing about the release."""
        (path := self.directory / "unchecked-tmp").mkdir(exist_ok=True)
        return {"TMPDIR": str(path)}

    def find_log(self, name: str) -> Path:
        return self.directory / f"{name}.log"

    def connect(self, database: str = SITE_DATABASE) -> closing[ClientStorage]:
        """Return a new client of the checked node."""
        options = {"zone": name_zone(self.checked_node), "blob_dir": self.directory / f"oracle-{database}"}
        storage = ClientStorage(
            self.cluster.addresses, storage=database, read_only=True, tls=self.fixtures.tls.writer, **options
        )
        return closing(storage)

    @contextmanager
    def open_root(self, database: str = SITE_DATABASE) -> Iterator:
        with self.connect(database) as storage, closing(ZODB.DB(storage)) as db, db.transaction() as connection:
            yield connection.root()
