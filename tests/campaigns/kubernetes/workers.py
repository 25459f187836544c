"""More machines for the test cluster, each in namespaces of its own, and a switch that joins them."""

from __future__ import annotations

import functools
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from tests.campaigns.kubernetes import cgroups
from tests.campaigns.kubernetes.machine import LONG_GRACE, Host, Machine, clone_images

GATEWAY = "10.98.0.1"
#: The numbers that workers can have. A run never uses a number twice.
NUMBERS = range(1, 30)
VOLUMES_PER_WORKER = 8
STORAGE_CLASS = "workers"
#: The default of Kubernetes for the time after which a silent machine is considered lost.
DEFAULT_GRACE = "50s"
#: PID 1 of a machine. It ignores SIGCHLD, so that it leaves no zombies.
INIT = "trap '' CHLD; echo; exec sleep infinity"


class Worker(Host):
    """A machine with all images of the cluster, and with local volumes."""

    def __init__(self, control: Machine, number: int) -> None:
        name = f"worker-{number}"
        cgroup = cgroups.create(control.directory, name)
        super().__init__(name, control.directory / name, _address(number), _pods(number), cgroup)
        self.api, self.kubeconfig = control.api, control.kubeconfig
        self._control, self._number = control, number
        self.directory.mkdir()
        clone_images(control.images, self.directory / "containerd")
        self.power_on()
        for index in range(VOLUMES_PER_WORKER):
            self._create_volume(f"{name}-volume-{index}", STORAGE_CLASS)

    @property
    def is_on(self) -> bool:
        return self._init.poll() is None

    def power_off(self) -> None:
        """Cut the power. The cable goes first, so that no peer sees its connections close."""
        self._control.run("ip", "link", "delete", self.name)
        self._init.kill()
        self._init.wait()

    def power_on(self) -> None:
        """Start the machine, with the volumes and images that it has."""
        unshare = ["unshare", "--net", "--mount", "--pid", "--mount-proc", "--fork", "--kill-child"]
        self._init = subprocess.Popen([*unshare, "bash", "-c", INIT], stdout=subprocess.PIPE)
        assert self._init.stdout
        assert self._init.stdout.readline(), "the machine's namespaces could not be created"
        pid = self._init.pid
        self._enter = ("nsenter", f"--target={pid}", "--net", "--mount", f"--pid=/proc/{pid}/ns/pid_for_children")
        self._isolate()
        peer = ["peer", "name", "eth0", "address", _mac(self._number), "netns", str(pid)]
        self._control.run("ip", "link", "add", self.name, "up", "master", "lan", "type", "veth", *peer)
        self.run("ip", "address", "add", f"{self.address}/24", "dev", "eth0")
        self.run("ip", "link", "set", "eth0", "up")
        self.run("ip", "route", "add", "default", "via", GATEWAY)
        self.run("sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
        _add_routes(self, "eth0")
        self._start_containerd()
        self._start_kubelet(f"--node-labels=topology.kubernetes.io/zone=zone-{self._number}")


class Workers(dict[str, Worker]):
    """The workers of a cluster by name."""

    def __init__(self, control: Machine) -> None:
        self._control = control
        self._numbers = iter(NUMBERS)
        control.run("ip", "link", "add", "lan", "up", "address", _mac(0), "type", "bridge")
        control.run("ip", "address", "add", f"{GATEWAY}/24", "dev", "lan")
        _add_routes(control, "lan")

    def add(self) -> Worker:
        """Start a new machine, and wait until it is ready."""
        worker = Worker(self._control, next(self._numbers))
        self[worker.name] = worker
        return worker


@contextmanager
def three_machines(control: Machine) -> Iterator[Workers]:
    """Put all new pods and volumes on three workers, and detect dead machines as fast as a normal cluster does.

    An exception leaves the workers as they are, for the diagnostics and for a check that resumes.
    """
    workers = _connect(control)
    kubectl = functools.partial(control.run, "kubectl", f"--kubeconfig={control.kubeconfig}")
    if not workers:
        kubectl("cordon", control.name)
        control.create_storage_class(STORAGE_CLASS, volumeBindingMode="WaitForFirstConsumer")
        with ThreadPoolExecutor() as threads:
            list(threads.map(lambda _: workers.add(), range(3)))
        control.restart_controllers(DEFAULT_GRACE)
    yield workers
    for worker in workers.values():
        if worker.is_on:
            worker.power_off()
    kubectl("delete", "node", "--ignore-not-found", *workers)
    workers.clear()
    control.restart_controllers(LONG_GRACE)
    kubectl("delete", "storageclass", STORAGE_CLASS)
    kubectl("uncordon", control.name)


@functools.cache
def _connect(control: Machine) -> Workers:
    return Workers(control)


def _add_routes(host: Host, device: str) -> None:
    """Route to the pods of all workers. Without ARP, a dead machine is silent, as it is in an overlay network."""
    commands = [
        f"ip neighbour replace {_address(number)} lladdr {_mac(number)} dev {device}\n"
        f"ip route add {_pods(number)} via {_address(number)}\n"
        for number in NUMBERS
        if _address(number) != host.address
    ]
    host.run("sh", "-ec", "".join(commands))


def _address(number: int) -> str:
    return f"10.98.0.{10 + number}"


def _pods(number: int) -> str:
    return f"10.89.{number}.0/24"


def _mac(number: int) -> str:
    return f"02:00:00:00:00:{10 + number}"
