"""The rows of the grid. Each operation prepares itself, runs, and says what the oracle must find."""

from __future__ import annotations

import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import NamedTuple
from unittest import mock

from raftstorage.client import ClientStorage
from raftstorage.client.backup.storage import BackupStorage
from raftstorage.ops.local import ClusterError
from ZODB.utils import p64, u64

from tests.campaigns.grid import application, content, sites, traffic
from tests.campaigns.grid.cluster import LEADER, NODES, REPLACED, GridCluster
from tests.campaigns.grid.oracle import WrongData, list_revisions, require
from tests.campaigns.grid.sites import Site
from tests.campaigns.grid.stage import Stage, read_reference
from tests.support.mock_bucket import Bucket, serve_bucket
from tests.support.polling import wait_for

BUCKET_DELAY_SECONDS = 0.03
#: The nodes' backup gets this long for a small blob.
FURTHER_BACKUP_SECONDS = 40
MEGABYTE = 10**6
#: The blobs' bytes for each object of `sites.add_objects`.
BLOB_BYTES_PER_OBJECT = sites.BATCH_BLOB_BYTES // sites.BATCH_OBJECTS


class OperationFailed(Exception):
    pass


class UnknownOutcome(OperationFailed):
    pass


class Effect(NamedTuple):
    """What the oracle has found: whether the operation is complete, and how much it has added to the counter."""

    is_complete: bool
    commits: int = 0


class Operation:
    """One run of an operation of the size `size`."""

    #: The usual size, and the size on the slow link.
    sizes: tuple[int, int]
    #: The least bytes that the operation transfers for each unit of its size. They decide when a fault hits.
    bytes_per_unit = MEGABYTE
    #: Adds the data that the site has before the operation.
    fill = staticmethod(sites.add_nothing)
    #: Whether the operation is one commit, so that a reported failure must leave nothing.
    is_atomic = False
    #: Whether the operation can only end once a killed or frozen node has returned.
    needs_all_nodes = False

    def __init__(self, size: int) -> None:
        self.size = size
        #: The processes of the operation's client.
        self.client_pids: list[int] = []
        self.transfer_bytes = size * self.bytes_per_unit
        self.acknowledged = 0
        self._is_cancelled = threading.Event()

    @property
    def site(self) -> Site:
        return Site() if self.fill is sites.add_nothing else Site(self.fill, self.size)

    def configure(self, stage: Stage) -> None:
        """Do what must precede the start of the nodes."""

    def prepare(self, stage: Stage) -> None:
        """Do what is not measured, with running nodes."""

    def run(self, stage: Stage) -> None:
        """Perform the operation, or raise OperationFailed."""
        raise NotImplementedError

    def cancel(self) -> None:
        """End `run` from another thread."""
        self._is_cancelled.set()

    def find_server(self, stage: Stage) -> int:
        """Return the node that has served most of the transfer so far."""
        passed = stage.network.count_bytes()
        return max(NODES, key=lambda i: passed[stage.cluster.address(i)]) if self.transfer_bytes else LEADER

    def count_traffic(self, stage: Stage) -> tuple[int, int]:
        """Return the operation's requests and round trips, or 0 where they cannot be counted."""
        return 0, 0

    def await_further_blob(self, stage: Stage) -> None:
        """Wait until a continuous operation has handled the latest commit, or raise OperationFailed."""

    def check(self, stage: Stage) -> Effect:
        """Return the operation's effect, or raise WrongData."""
        self._check_site(stage)
        return Effect(True)

    def _check_site(self, stage: Stage) -> None:
        with stage.connect() as storage:
            stage.reference.require_equal(storage)

    def _wait_until(self, condition) -> None:
        """Wait for a state of the cluster, which may have no leader meanwhile."""
        wait_for(lambda: self._is_cancelled.is_set() or condition(), "the operation", 86_400, 0.1, (ClusterError,))


# ---- Operations of a client ------------------------------------------------------------------------------


class ClientOperation(Operation):
    """An operation that `application.py` performs."""

    def list_arguments(self, stage: Stage) -> list[object]:
        raise NotImplementedError

    def prepare(self, stage: Stage) -> None:
        stage.network.route(stage.client_variables, [stage.cluster.address(i) for i in NODES])
        arguments = stage.directory / "counts", *self.list_arguments(stage)
        self._program = stage.start_program("application", *arguments, **stage.client_variables)
        self._program.read_line()
        self.client_pids.append(self._program.pid)

    def run(self, stage: Stage) -> None:
        self._program.write_line()
        for line in self._program.read_to_end():
            stage.is_sending.set()
            self.acknowledged += line.strip() == application.ACKNOWLEDGED
        status = self._program.wait()
        require(status != application.WRONG_DATA_STATUS, "the client has read wrong data")
        if status == application.UNKNOWN_OUTCOME_STATUS:
            raise UnknownOutcome
        if status:
            last_lines = stage.find_log("application").read_text().splitlines()[-1:]
            raise OperationFailed("".join(last_lines) or f"exit status {status}")

    def cancel(self) -> None:
        super().cancel()
        self._program.kill()

    def count_traffic(self, stage: Stage) -> tuple[int, int]:
        requests, round_trips = traffic.read_counts(stage.directory / "counts")
        assert requests >= self.acknowledged, "the client's requests have bypassed the counter"
        return requests, round_trips


class ApplicationOperation(ClientOperation):
    """An operation of an application, which uses ZODB."""

    program: staticmethod
    is_atomic = True

    def list_arguments(self, stage: Stage) -> list[object]:
        return [self.program.__name__, stage.cluster.addresses, stage.directory / "blobs", self.size]

    def check(self, stage: Stage) -> Effect:
        self._check_site(stage)
        with stage.open_root() as root:
            return self.check_root(root)

    def check_root(self, root) -> Effect:
        raise NotImplementedError

    def _list_own_transactions(self, stage: Stage) -> list[list[bytes]]:
        """Return the records of each transaction of the operation, in the order of their oids."""
        with stage.connect() as storage:
            later = storage.iterator(p64(u64(stage.reference.last_tid) + 1))
            ours = (each for each in later if each.description == content.DESCRIPTION.encode())
            return [[data for _, data in sorted((record.oid, record.data) for record in each)] for each in ours]

    def _has_large_records(self, records) -> bool:
        expected = [content.make_large_value(number, self.size) for number in range(content.LARGE_RECORDS)]
        return [record["value"] for record in records] == expected


class SmallCommits(ApplicationOperation):
    sizes = 500, 150
    bytes_per_unit = 500
    program = staticmethod(application.commit_small_transactions)
    is_atomic = False

    def check_root(self, root) -> Effect:
        found = [(number, page["value"]) for number, page in root["results"].items()]
        require(
            found == [(number, content.make_bytes(number, 200)) for number in range(len(found))], "wrong pages"
        )
        require(0 <= len(found) - self.acknowledged <= 1, f"{len(found)} of {self.acknowledged} commits exist")
        return Effect(len(found) == self.size, len(found))


class JointCommits(SmallCommits):
    """Each commit also writes its number to a second database."""

    sizes = 300, 100
    program = staticmethod(application.commit_jointly)

    def check(self, stage: Stage) -> Effect:
        effect = super().check(stage)
        with stage.open_root() as root, stage.open_root(content.COPY_DATABASE) as partner:
            require(partner.get("count", 0) == effect.commits, "a commit is in only one of the databases")
            if effect.commits:
                (last := root["results"][effect.commits - 1])._p_activate()
                require(last._p_serial == partner._p_serial, "the databases have committed separately")
        return effect


class ConcurrentCommits(ApplicationOperation):
    """Large commits that together exceed the leader's memory budget for parts."""

    sizes = 40, 40
    bytes_per_unit = content.CONCURRENT_RECORDS * content.CONCURRENT_RECORD_BYTES
    program = staticmethod(application.commit_concurrently)
    is_atomic = False

    def check(self, stage: Stage) -> Effect:
        self._check_site(stage)
        found = self._list_own_transactions(stage)
        known = sum(content.make_concurrent_records(writer) in found for writer in range(self.size))
        require(known == len(found), "a transaction differs, or was committed twice")
        require(known >= self.acknowledged, f"{known} of {self.acknowledged} commits exist")
        return Effect(known == self.size)


class Upload(ApplicationOperation):
    sizes = 100, 24
    program = staticmethod(application.upload_blob)

    def check_root(self, root) -> Effect:
        if not root["results"]:
            return Effect(False)
        require(content.is_large_blob(root["results"][0], self.size), "the blob differs")
        return Effect(True, 1)


class Download(ApplicationOperation):
    sizes = 100, 24
    fill = staticmethod(sites.add_blob)
    program = staticmethod(application.download_blob)
    is_atomic = False

    def check_root(self, root) -> Effect:
        return Effect(True)  # the client has compared the blob


class LargeCommit(ApplicationOperation):
    sizes = 40, 24
    program = staticmethod(application.commit_large_records)

    def check_root(self, root) -> Effect:
        if not root["results"]:
            return Effect(False)
        require(self._has_large_records(root["results"][0]), "the records differ")
        return Effect(True, 1)


class ManyObjects(ApplicationOperation):
    sizes = 300_000, 200_000
    bytes_per_unit = len(content.make_small_record(0))
    program = staticmethod(application.commit_many_objects)

    def check(self, stage: Stage) -> Effect:
        self._check_site(stage)
        records = [data for transaction in self._list_own_transactions(stage) for data in transaction]
        if not records:
            return Effect(False)
        expected = [content.make_small_record(number) for number in range(self.size)]
        require(records[1:] == expected, "the records differ")  # the first is the counter
        return Effect(True, 1)


class Undo(ApplicationOperation):
    sizes = 40, 24
    fill = staticmethod(sites.add_blanked_records)
    program = staticmethod(application.undo_blanking)

    def check_root(self, root) -> Effect:
        if not any(record["value"] for record in root["records"]):
            return Effect(False)
        require(self._has_large_records(root["records"]), "the undone records differ")
        return Effect(True)


# ---- Commands --------------------------------------------------------------------------------------------


class Command(ClientOperation):
    """An operation of `raftstorage`."""

    database = content.SITE_DATABASE

    def list_command(self, stage: Stage) -> list[object]:
        raise NotImplementedError

    def locate_database(self, stage: Stage) -> str:
        return stage.cluster.locate(self.database)

    def prepare(self, stage: Stage) -> None:
        stage.client_variables.update(stage.operator_variables)
        super().prepare(stage)

    def list_arguments(self, stage: Stage) -> list[object]:
        arguments = [*self.list_command(stage), "--cluster", self.locate_database(stage)]
        if stage.is_slow:  # on the slow link, a short timeout stands for a larger site
            arguments += ["--timeout", f"{application.TIMEOUTS['wait_timeout']}s"]
        return arguments


class Import(Command):
    sizes = 40, 24
    database = content.COPY_DATABASE

    @property
    def source(self) -> Site:
        return Site(sites.add_history, self.size)

    def list_command(self, stage: Stage) -> list[object]:
        directory = stage.fixtures.build_source(self.source)
        return ["import", directory / "Data.fs", "--blob-dir", directory / "blobs"]

    def check(self, stage: Stage) -> Effect:
        self._check_site(stage)
        with stage.connect(self.database) as storage:
            return Effect(read_reference(stage.fixtures.build_source(self.source)).require_prefix(storage))


class Restore(Import):
    def configure(self, stage: Stage) -> None:
        self._backup = stage.fixtures.build_backup(stage.release, self.source)

    def list_command(self, stage: Stage) -> list[object]:
        return ["restore", self._backup]


class Export(Command):
    sizes = 40, 12
    fill = staticmethod(sites.add_history)

    def list_command(self, stage: Stage) -> list[object]:
        (directory := stage.directory / "export").mkdir()
        return ["export", directory / "Data.fs", "--blob-dir", directory / "blobs"]

    def check(self, stage: Stage) -> Effect:
        self._check_site(stage)
        if not (stage.directory / "export" / "Data.fs").exists():
            return Effect(False)
        with closing(sites.open_file_storage(stage.directory / "export")) as storage:
            return Effect(stage.reference.require_prefix(storage))


class Follow(Command):
    """A secondary site of one node catches up with the site."""

    sizes = 40, 12
    fill = staticmethod(sites.add_history)

    def prepare(self, stage: Stage) -> None:
        secondary = GridCluster(stage.release, stage.directory / "secondary", stage.fixtures.tls, nodes=1)
        self._secondary = stage.stack.enter_context(secondary)
        stage.stack.callback(secondary.stop_all, 0)
        secondary.run_command("database", "create", self.database)
        super().prepare(stage)

    def list_command(self, stage: Stage) -> list[object]:
        return ["follow", stage.cluster.locate()]

    def locate_database(self, stage: Stage) -> str:
        return self._secondary.locate()

    def run(self, stage: Stage) -> None:
        def has_caught_up() -> bool:
            return self._secondary.read_leader_status().last_tid >= stage.reference.last_tid

        with ThreadPoolExecutor(1) as thread:
            command = thread.submit(super().run, stage)
            self._wait_until(lambda: command.done() or has_caught_up())
            if command.done():
                raise OperationFailed(f"follow has exited: {command.exception()}")
            os.kill(self._program.pid, signal.SIGTERM)

    def check(self, stage: Stage) -> Effect:
        self._check_site(stage)
        options = {"tls": stage.fixtures.tls.writer, "blob_dir": stage.directory / "oracle-secondary"}
        with closing(ClientStorage(self._secondary.locate(), read_only=True, **options)) as storage:
            return Effect(stage.reference.require_prefix(storage))


class Pack(Command):
    sizes = 100_000, 100_000
    bytes_per_unit = 0
    fill = staticmethod(sites.add_objects)

    def list_command(self, stage: Stage) -> list[object]:
        return ["pack", "--days=0", "--collect"]

    def check(self, stage: Stage) -> Effect:
        packed = read_reference(stage.fixtures.build_packed_source(self.site))
        cluster = stage.cluster
        if cluster.read_leader_status().packed.strip(b"\0"):  # the command waits only for the leader
            node = stage.checked_node
            wait_for(lambda: cluster.read_database_status(node).pack_phase in ("", "done"), "the node's pack")
        with stage.connect() as storage:
            found = list_revisions(storage, stage.reference.last_tid)
        require(set(packed.revisions) <= set(found), "the pack has removed needed revisions")
        require(set(found) <= set(stage.reference.revisions), "the pack has changed revisions")
        return Effect(found == packed.revisions)


class Verify(Command):
    sizes = 100_000, 100_000
    bytes_per_unit = 0
    fill = staticmethod(sites.add_objects)

    def list_command(self, stage: Stage) -> list[object]:
        return ["verify"]


# ---- Operations of the nodes -----------------------------------------------------------------------------


class Backup(Operation):
    """The first run of the nodes' continuous backup, into a mock bucket."""

    sizes = 100_000, 20_000
    bytes_per_unit = BLOB_BYTES_PER_OBJECT
    fill = staticmethod(sites.add_objects)
    location = "s3://bucket/backup"

    def configure(self, stage: Stage) -> None:
        self._bucket = Bucket(BUCKET_DELAY_SECONDS)
        self._bucket.is_listing_delayed = lambda: True  # holds the job until the run begins
        self._variables = stage.stack.enter_context(serve_bucket(self._bucket))
        stage.cluster.arguments += ["--backup", self.location, "--backup-try-every", "0", "--verify-every", "0"]
        for variables in stage.cluster.variables:
            variables.update(self._variables)
            stage.network.route(variables, [self._variables["AWS_ENDPOINT_URL"].removeprefix("http://")])

    def run(self, stage: Stage) -> None:
        self._bucket.is_listing_delayed = lambda: False
        self._wait_until(lambda: any("/blobs/" in name for name in list(self._bucket.files)))
        stage.is_sending.set()
        self._wait_until(lambda: self._has_saved(stage, stage.reference.last_tid))

    def find_server(self, stage: Stage) -> int:
        return LEADER  # it runs the job

    def count_traffic(self, stage: Stage) -> tuple[int, int]:
        return sum(count for name, count in self._bucket.counts.items() if name not in ("up", "down")), 0

    def await_further_blob(self, stage: Stage) -> None:
        tid = stage.cluster.read_leader_status().last_tid
        try:
            wait_for(lambda: self._has_saved(stage, tid), "the backup", FURTHER_BACKUP_SECONDS, 0.1)
        except AssertionError:
            errors = [job.last_error for job in stage.cluster.read_leader_status().upkeep.state.jobs]
            raise OperationFailed(f"the further blob is not backed up: {''.join(errors)}") from None

    def _has_saved(self, stage: Stage, tid: bytes) -> bool:
        return any(copy.tid >= tid for copy in stage.cluster.read_leader_status().subscribers)

    def check(self, stage: Stage) -> Effect:
        self._check_site(stage)
        if not self._has_saved(stage, stage.reference.last_tid):
            return Effect(False)
        with mock.patch.dict(os.environ, self._variables):
            storage = BackupStorage(
                self.location, blob_dir=str(stage.directory / "saved"), storage=content.SITE_DATABASE
            )
        with closing(storage):
            try:
                stage.reference.require_equal(storage)
            except WrongData as error:
                raise WrongData(f"in the backup, {error}") from None
        return Effect(True)


class Replacement(Operation):
    """A follower has lost its disk, and starts empty at its old address."""

    sizes = 100_000, 20_000
    bytes_per_unit = BLOB_BYTES_PER_OBJECT
    fill = staticmethod(sites.add_objects)
    needs_all_nodes = True

    def configure(self, stage: Stage) -> None:
        cluster = stage.cluster
        others = [i for i in NODES if i != REPLACED]
        stage.network.route(cluster.variables[REPLACED], [cluster.address(i) for i in others])
        for i in others:
            stage.network.route(cluster.variables[i], [cluster.address(REPLACED)])
        stage.checked_node = REPLACED

    def prepare(self, stage: Stage) -> None:
        stage.cluster.kill(REPLACED)
        stage.cluster.lose_disk(REPLACED)

    def run(self, stage: Stage) -> None:
        try:
            stage.cluster.start(REPLACED)
        except ClusterError as error:
            raise OperationFailed(str(error).splitlines()[-1]) from None
        stage.is_sending.set()
        self._wait_until(lambda: self._is_replaced(stage))

    def find_server(self, stage: Stage) -> int:
        passed = stage.network.count_bytes()
        return max((i for i in NODES if i != REPLACED), key=lambda i: passed[stage.cluster.address(i)])

    def _is_replaced(self, stage: Stage) -> bool:
        status = stage.cluster.read_leader_status()
        voters = {peer.node_id for peer in status.peers if peer.member_role == "voter"} | {status.node_id}
        return not status.joint and voters == {stage.cluster.node_id(i) for i in NODES}


OPERATIONS: dict[str, type[Operation]] = {
    "small-commits": SmallCommits,
    "joint-commits": JointCommits,
    "upload": Upload,
    "download": Download,
    "large-commit": LargeCommit,
    "concurrent-commits": ConcurrentCommits,
    "many-objects": ManyObjects,
    "undo": Undo,
    "import": Import,
    "restore": Restore,
    "export": Export,
    "follow": Follow,
    "pack": Pack,
    "backup": Backup,
    "verify": Verify,
    "replacement": Replacement,
}
