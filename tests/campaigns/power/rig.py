"""The machines that lose power, and the operations from which the kinds of cut are built."""

import hashlib
import itertools
import json
import random
import signal
import subprocess
import time
from collections import Counter
from contextlib import ExitStack, closing
from functools import cached_property

from raftstorage.ops.output.errors import ClusterError
from raftstorage.proto.util.files import make_directory_durably

from tests.campaigns.power import client, processes, stepper
from tests.campaigns.power.cluster import NODES, DiskCluster
from tests.campaigns.power.disk import Disk
from tests.campaigns.power.oracle import Loss
from tests.support.commands import COMMAND, ForkedProcess, start_fork_server

TIMEOUT_SECONDS, POLL_SECONDS = 180, 0.01
CANARY = b"never synced\n" * 100


class Failure(Exception):
    """A node, a client or a command has ended with an error."""


class Timeout(Exception):
    """A node, a client or a command hangs. That is a fault: a repetition on new disks would hide it."""


class VoidCut(Exception):
    """The cut has not lost unsynced data, so it proves nothing. A `sync` by any other program can cause that."""


def hash_files(directory):
    files = [path for path in directory.rglob("*") if path.is_file()]
    return {path.relative_to(directory): hashlib.sha256(path.read_bytes()).digest() for path in files}


class Rig(ExitStack):
    """A cluster, a disk for the output of clients and commands, and a ledger. Disks are created on first use.

    Attributes:
        number: The number of the current cut among those of its kind. It selects the variant.
        random: The generator for the current cut.
        notes: What the results record about the current cut.
        timeout_seconds: How long a wait may last.
    """

    def __init__(self, home, file_system):
        super().__init__()
        start_fork_server()
        self._fork_server_pids = set(processes.list_descendants())
        self.home, self.ledger = home, home / "ledger"
        self.ledger.touch()
        self._file_system, self._disks, self._serials = file_system, {}, itertools.count()
        self._writers, self.timeout_seconds = [], TIMEOUT_SECONDS
        self.begin_round(0, "")

    def begin_round(self, number, seed):
        self.number, self.random, self.notes = number, random.Random(seed), {}

    def __exit__(self, *error):
        self.timeout_seconds = TIMEOUT_SECONDS
        self.kill_all()
        return super().__exit__(*error)

    # ---- Disks and nodes ----

    def _add_disk(self, name):
        disk = self._disks[name] = self.enter_context(closing(Disk(self.home / f"disk-{name}", self._file_system)))
        disk.format()
        disk.mount()
        return disk

    @cached_property
    def output(self):
        """The directory for backups, blob stores, caches and the like."""
        return self._add_disk("output").path

    def create_directory(self):
        """Return a new, durable directory on the output disk."""
        directory = self.output / f"directory-{next(self._serials)}"
        make_directory_durably(directory)
        return directory

    def make_durable(self):
        """Sync what the campaign itself has prepared on the disks."""
        subprocess.run(["sync", "--file-system", *(disk.path for disk in self._disks.values())], check=True)

    @cached_property
    def cluster(self):
        return self.enter_context(closing(DiskCluster(self.home, [self._add_disk(i) for i in NODES])))

    @property
    def _nodes(self):
        return self.cluster.started if "cluster" in vars(self) else {}

    @property
    def cluster_options(self):
        return ["--cluster", self.cluster.addresses, "--timeout", client.TIMEOUT_SECONDS]

    def start_nodes(self, nodes=NODES):
        self.cluster.spawn(nodes)
        self.wait("the start of the nodes", lambda: all(map(self.cluster.is_ready, nodes)))

    def find_leader(self):
        return self.wait("a leader", lambda: {self.cluster.leader()} - {None}, 0.1).pop()

    def read_status(self, i):
        try:
            return self.cluster.status(i, self.timeout_seconds)
        except ClusterError as error:
            raise Timeout(str(error)) from error

    # ---- Waiting ----

    def wait(self, what, condition, interval=POLL_SECONDS):
        """Return the first true value of `condition()`. Raises Failure if a node fails or a writer ends."""
        deadline = time.monotonic() + self.timeout_seconds
        while not (value := condition()):
            self._require_no_failed_node()
            for writer in self._writers:
                if writer.poll() is not None:
                    raise _describe_exit(writer, writer.log)
            if time.monotonic() > deadline:
                raise Timeout(f"waited {self.timeout_seconds} s for {what}")
            time.sleep(interval)
        return value

    def _require_no_failed_node(self):
        for i, node in self._nodes.items():
            if node.poll():
                raise _describe_exit(node, self.cluster.log_path(i))

    def watch_for_file(self, directory, pattern):
        """Return a condition that holds while a file matches `pattern` that does not exist now."""
        before = set(directory.glob(pattern))
        return lambda: set(directory.glob(pattern)) - before

    def delay(self, max_seconds):
        """Let a seeded time pass, which is more often short than long."""
        time.sleep(max_seconds * self.random.random() ** 2)

    # ---- Clients and commands ----

    def _spawn(self, name, program, *arguments):
        log = self.home / f"{next(self._serials):03}-{name}.log"
        process = ForkedProcess(program, list(map(str, arguments)), log)
        self.callback(process.stdout.close)
        process.log = log
        return process

    def _finish(self, process):
        """Wait for a process to succeed, and return its output."""
        self.wait(process.log.stem, lambda: process.poll() is not None)
        if process.returncode != 0:
            raise _describe_exit(process, process.log)
        return process.stdout.read()

    def _spawn_client(self, function, location, options):
        options |= {"location": location or self.cluster.addresses, "ledger": self.ledger}
        return self._spawn(function, client.__name__, function, json.dumps(options, default=str))

    def run_client(self, function, location=None, **options):
        """Run a function of `client.py` to its end, by default on the cluster, and return its output."""
        return self._finish(self._spawn_client(function, location, options))

    def run_command(self, *arguments):
        return self._finish(self._spawn(arguments[0], COMMAND, *arguments))

    def spawn_command(self, *arguments, step="", occurrence=0, delay=0.0):
        """Start a command that logs its steps. See `stepper.py`."""
        return self._spawn(arguments[0], stepper.__name__, step, occurrence, delay, *arguments)

    def spawn_closing_writer(self, location, workload, **step):
        """Start a client that commits to an embedded database, and logs the steps of closing it."""
        return self._spawn_client("write_and_close", location, {"workload": workload, **step})

    def count_steps(self, *arguments, spawn=None):
        """Run a command, or what `spawn` starts, to its end. Return how often it has taken each step."""
        self._finish(process := (spawn or self.spawn_command)(*arguments))
        return Counter(_read_steps(process))

    def count_commits(self):
        return self.ledger.read_bytes().count(b"\n")

    def write(self, workload, count, location=None, **options):
        self.run_client("write", location, workload=workload, count=count, **options)

    def start_writer(self, workload, commits=1, location=None, **options):
        """Start a client that commits until it is killed, and wait for that many further commits."""
        self._writers.append(self._spawn_client("write", location, {"workload": workload, **options}))
        self.wait_for_commits(commits)

    def wait_for_commits(self, count):
        goal = self.count_commits() + count
        self.wait(f"{count} commits", lambda: self.count_commits() >= goal)

    def stop_writers(self):
        writers, self._writers = self._writers, []
        self._kill([each.pid for each in writers])

    def check(self, location=None, **options):
        self.run_client("check", location, **options)

    def verify(self, location=None):
        self.run_command(
            "verify", location or self.cluster.addresses, "--references", "--timeout", client.TIMEOUT_SECONDS
        )

    def recover(self):
        """Start the nodes, check all commits with an empty cache, and compare the nodes with each other."""
        self.start_nodes()
        self.check()
        self.verify()

    # ---- Cuts ----

    def list_processes(self):
        return list(filter(processes.is_alive, set(processes.list_descendants()) - self._fork_server_pids))

    def _kill(self, pids):
        processes.send_signal(pids, signal.SIGKILL)
        for i, node in self._nodes.items():
            if node.pid in pids:
                self.cluster.kill(i)
        self.wait("the end of killed processes", lambda: not any(map(processes.is_alive, pids)))

    def kill_all(self):
        self._writers = []
        for i, node in self._nodes.items():
            if not processes.is_alive(node.pid):
                self.cluster.wait_exit(i)
        while pids := self.list_processes():  # a process may start another before it is killed
            self._kill(pids)

    def _freeze(self, pids):
        processes.send_signal(pids, signal.SIGSTOP)
        self.wait("a freeze", lambda: all(processes.is_frozen(pid) or not processes.is_alive(pid) for pid in pids))

    def _shut_down(self, disks):
        """Cut the power of disks whose users are frozen. Return the files that must be lost."""
        name, commits_journal = f"canary-{next(self._serials)}", self.random.random() < 0.5
        self.notes["journal_committed"] = commits_journal
        for disk in disks:
            (disk.path / name).write_bytes(CANARY)
            if commits_journal:
                disk.commit_journal()
            disk.shut_down()
        return [disk.path / name for disk in disks]

    def _remount(self, disks, canaries):
        for disk in disks:
            disk.unmount()
            disk.mount()
        for canary in canaries:
            if canary.exists() and canary.read_bytes().strip(b"\0"):
                raise VoidCut(f"the unsynced file {canary} has survived")

    def cut(self, command=None):
        """Cut the power of all nodes, clients and disks. Record whether that has interrupted `command`."""
        self._freeze(self.list_processes())
        if command is not None:
            self._record_interruption(command)
        disks = list(self._disks.values())
        canaries = self._shut_down(disks)
        self.kill_all()
        self._remount(disks, canaries)

    def _record_interruption(self, command):
        is_running = processes.is_alive(command.pid) and stepper.FINISHED not in command.log.read_text()
        self.notes["interrupted"] = is_running
        if not is_running and command.poll():
            raise _describe_exit(command, command.log)
        if is_running and (steps := _read_steps(command)):
            self.notes["step"] = steps[-1]

    def cut_nodes(self, nodes, while_off):
        """Cut the power of some nodes, and call `while_off`. Until it returns, their connections stay silent."""
        disks, pids = [self._disks[i] for i in nodes], [self.cluster.pid(i) for i in nodes]
        self._freeze(pids)
        canaries = self._shut_down(disks)
        while_off()
        self._kill(pids)
        self._remount(disks, canaries)

    def cut_shutdown(self, nodes, is_due, max_delay):
        """Ask some nodes to stop. Cut all power soon after `is_due()` holds, or one of them has exited."""
        pids = [self.cluster.pid(i) for i in nodes]
        processes.send_signal(pids, signal.SIGTERM)
        self.wait("a shutdown", lambda: is_due() or not all(map(processes.is_alive, pids)), POLL_SECONDS / 10)
        self.delay(max_delay)
        self._freeze(self.list_processes())
        self._require_no_failed_node()
        self.notes["interrupted"] = any(map(processes.is_alive, pids))
        self.cut()

    def cut_during(self, steps, *arguments, spawn=None, max_delays=(0, 0, 0.02)):
        """Like `count_steps`, but cut at one of `steps`. Each name is equally likely, however often it occurs."""
        step = self.random.choice(sorted(steps))
        occurrence = self.random.randint(1, steps[step])
        delay = self.random.choice(max_delays) * self.random.random()  # also reaches what lies between steps
        command = (spawn or self.spawn_command)(*arguments, step=step, occurrence=occurrence, delay=delay)
        self.wait(f"the step `{step}`", lambda: processes.is_frozen(command.pid) or command.poll() is not None)
        self.cut(command)

    def cut_after(self, directory, *arguments, ignore=()):
        """Run a command to its end, cut, and require its files in `directory`, except for patterns in `ignore`."""
        self.run_command(*arguments)
        before = hash_files(directory)
        self.cut()
        after = hash_files(directory)
        required = [path for path in before if not any(map(path.match, ignore))]
        if not required:
            raise Failure(f"`{arguments[0]}` has written nothing to {directory}")
        if lost := [str(path) for path in required if before[path] != after.get(path)]:
            raise Loss(f"`{arguments[0]}` succeeded, but {len(lost)} files are missing or corrupt: {lost[:4]}")


def _read_steps(command):
    lines = command.log.read_text().splitlines()
    return [line.removeprefix(stepper.STEP_PREFIX) for line in lines if line.startswith(stepper.STEP_PREFIX)]


def _describe_exit(process, log):
    lines = [line for line in log.read_text().splitlines() if not line.startswith(stepper.STEP_PREFIX)]
    if process.returncode == client.EXIT_LOSS:
        return Loss(lines[-1])
    return Failure(f"{log.stem} ended with status {process.returncode}: {' | '.join(lines[-4:])}")
