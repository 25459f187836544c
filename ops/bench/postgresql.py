"""Runs a private PostgreSQL server with a synchronous standby, for the comparison with RelStorage.

Like a RaftStorage cluster, this setup acknowledges a commit only after two copies of it are synced. The servers
listen only on Unix sockets in a private directory.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

START_TIMEOUT_SECONDS = 60.0
_PRIMARY_PORT, _STANDBY_PORT = 5432, 5433  # only the names of the socket files


class PostgresqlUnavailable(Exception):
    """PostgreSQL, RelStorage or its driver is not installed, or a server did not start."""


class Postgresql(NamedTuple):
    """A running server: its connection string, the pid of its main process, and its version."""

    dsn: str
    pid: int
    version: str


def open_relstorage(dsn: str, blob_dir: str | None = None) -> Any:
    """Open a RelStorage with default options. Blobs are stored in the database, and cached in `blob_dir`."""
    from relstorage.adapters.postgresql import PostgreSQLAdapter
    from relstorage.options import Options
    from relstorage.storage import RelStorage

    options = Options(blob_dir=blob_dir, shared_blob_dir=False)
    return RelStorage(PostgreSQLAdapter(dsn=dsn, options=options), options=options)


@contextmanager
def postgresql_server(directory: Path | None = None, *, has_standby: bool = True) -> Iterator[Postgresql]:
    """Run a primary and, by default, its standby, with their data in a temporary directory under `directory`.

    Raises PostgresqlUnavailable if that is not possible.
    """
    programs = _find_programs()
    if not (find_spec("relstorage") and find_spec("psycopg2")):
        raise PostgresqlUnavailable("its packages are missing; run `pip install RelStorage psycopg2-binary`")
    with ExitStack() as stack:
        base = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="postgresql-", dir=directory)))
        sockets = stack.enter_context(tempfile.TemporaryDirectory(prefix="postgresql-"))  # needs a short path
        tools = _Tools(programs, base.resolve(), sockets)
        primary, standby = str(tools.base / "primary"), str(tools.base / "standby")
        tools.run("initdb", "--no-sync", "-A", "trust", "-D", primary)
        settings = ["-c", "synchronous_standby_names=*"] if has_standby else []
        pid = stack.enter_context(tools.serve(primary, _PRIMARY_PORT, *settings))
        tools.wait_for("SELECT true")
        if has_standby:
            tools.run("pg_basebackup", "--no-sync", "--checkpoint=fast", "--write-recovery-conf", "-D", standby)
            stack.enter_context(tools.serve(standby, _STANDBY_PORT))
            tools.wait_for("SELECT true FROM pg_stat_replication WHERE sync_state = 'sync'")
        dsn = f"host='{sockets}' port={_PRIMARY_PORT} user=postgres dbname=postgres"
        yield Postgresql(dsn, pid, tools.query("SHOW server_version").split()[0])


def _find_programs() -> Path:
    """Return the program directory of the latest installed version. Debian keeps it out of PATH."""
    debian = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"), key=lambda path: float(path.parts[-3]))
    found = debian[-1] if debian else shutil.which("initdb")
    if found is None:
        raise PostgresqlUnavailable("no PostgreSQL server is installed")
    return Path(found).resolve().parent


class _Tools:
    """Runs PostgreSQL's programs in the directory `base`. The clients connect to the primary in `sockets`."""

    def __init__(self, programs: Path, base: Path, sockets: str) -> None:
        self.base = base
        self._programs = programs
        self._sockets = sockets
        self._servers: list[subprocess.Popen[bytes]] = []
        # The user's own PG variables could select another server.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("PG")}
        environment |= {"PGHOST": sockets, "PGPORT": str(_PRIMARY_PORT), "PGUSER": "postgres"}
        self._options: dict[str, Any] = {"cwd": base, "env": environment, "stdin": subprocess.DEVNULL}
        if os.getuid() == 0:
            try:
                for path in (base, sockets):
                    shutil.chown(path, "postgres", "postgres")
            except LookupError as error:
                raise PostgresqlUnavailable(f"PostgreSQL cannot run as root, and there is {error}") from error
            self._options |= {"user": "postgres", "group": "postgres", "extra_groups": []}

    def run(self, program: str, *arguments: str) -> str:
        """Run a program as the database user `postgres`, and return its output."""
        command = [str(self._programs / program), "-U", "postgres", *arguments]
        try:
            done = subprocess.run(command, capture_output=True, text=True, check=False, **self._options)
        except OSError as error:
            raise PostgresqlUnavailable(f"cannot run {program}: {error}") from error
        if done.returncode:
            raise PostgresqlUnavailable(f"{program} failed: {done.stderr.strip()}")
        return str(done.stdout.strip())

    def query(self, statement: str) -> str:
        return self.run("psql", "--no-psqlrc", "--tuples-only", "--no-align", "-c", statement)

    def wait_for(self, statement: str) -> None:
        """Wait until `statement` returns a row."""
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while True:
            try:
                if self.query(statement):
                    return
            except PostgresqlUnavailable:  # the server does not accept connections yet
                pass
            if time.monotonic() > deadline or any(server.poll() is not None for server in self._servers):
                log = (self.base / "log").read_text(errors="replace").strip()
                raise PostgresqlUnavailable(f"PostgreSQL did not start: {log}")
            time.sleep(0.05)  # poll, because PostgreSQL does not signal that it is ready

    @contextmanager
    def serve(self, data: str, port: int, *arguments: str) -> Iterator[int]:
        """Run a server on the data directory `data`, and yield its pid."""
        # With setpriv, the server exits with this process, even if this process is killed.
        command = ["setpriv", "--pdeathsig", "QUIT"] if shutil.which("setpriv") else []
        command += [str(self._programs / "postgres"), "-D", data, "-k", self._sockets, "-p", str(port)]
        with (self.base / "log").open("ab") as log:
            server = subprocess.Popen(
                [*command, "-c", "listen_addresses=", *arguments], stdout=log, stderr=log, **self._options
            )
        self._servers.append(server)
        try:
            yield server.pid
        finally:
            server.send_signal(signal.SIGQUIT)  # immediate shutdown: the data is deleted anyway
            server.wait()
