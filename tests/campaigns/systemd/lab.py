"""Five containers with systemd and sshd, and an admin machine, in a network of their own.

A container's disk is an overlay of the cached Debian system, mounted in a namespace that ends with the container.
The admin machine is only a network namespace: it uses this machine's programs, and the RaftStorage of this Python
unless `install_admin` has installed a release.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import psutil

from tests.campaigns.hosts.network import Hosts, enter_network
from tests.campaigns.systemd.cache import EXTRAS, NODE_VERSIONS, PLONE_VERSIONS
from tests.campaigns.systemd.limits import Limits, find_memory_hierarchy
from tests.campaigns.systemd.machines import ALL_NODES, Machines, require
from tests.campaigns.systemd.manual import PRODUCTION, ROOT
from tests.campaigns.systemd.site import LOGIN
from tests.support.network import own_name
from tests.unit.ops.backups.real_stores import seaweedfs

ADMIN, SITE = "admin", "site"
CONTAINERS = (*(f"node-{number}" for number in ALL_NODES), SITE)
_OWN_NETWORK = Path("/proc/thread-self/ns/net")
#: The hierarchies in which systemd tracks processes, with cgroups of version 1 or 2.
_HIERARCHIES = [Path("/sys/fs/cgroup", name) for name in ("systemd", "unified", ".")]


class Lab(Machines):
    """The machines. Each has the `checkouts` in its root's home directory.

    Either the admin machine has a bucket, or it shares `/mnt/raftstorage` and `/mnt/backups` with the nodes.
    `limits` apply to each node's machine.
    """

    timeout_seconds, poll_seconds = 1200.0, 3.0
    #: An election timeout of 3 s with few ticks.
    timing_options = "tick-ms = 200\nelection-ticks = 15\n"

    def __init__(
        self,
        directory: Path,
        root: Path,
        wheels: Path,
        checkouts: Mapping[str, Path],
        *,
        has_bucket: bool,
        limits: Limits | None = None,
    ) -> None:
        super().__init__(directory)
        self.checkouts = checkouts
        self.checkout = checkouts.get("old", ROOT)
        self.has_bucket = has_bucket
        self.hosts = Hosts([*CONTAINERS, ADMIN], directory)
        self._root, self._wheels = root, wheels
        self._limits = limits
        self._programs = Path(sys.executable).parent
        self._cgroups: dict[str, list[Path]] = {}

    @property
    def release(self) -> str:
        """The name of the checkout that the operator uses."""
        return "old" if self.checkout == self.checkouts.get("old") else "new"

    def start(self) -> None:
        """Start the machines. Until the lab is closed, the calling thread is in the admin machine's network."""
        self.callback(self.hosts.close)
        self.hosts.create()
        self.callback(enter_network, self.enter_context(_OWN_NETWORK.open()))
        enter_network(self.enter_context(self.hosts.locate_namespace(ADMIN).open()))
        for name in ("bucket", "mnt/raftstorage", "mnt/backups", "home", "bin"):
            (self.directory / name).mkdir(parents=True)
        self._set_up_ssh()
        for name in CONTAINERS:
            self.callback(self._destroy, name)
            self._create_disk(name)
            self._boot(name)

    def start_bucket(self) -> None:
        store = seaweedfs(self.directory / "bucket", self.hosts.ip[ADMIN])
        _, self.store_variables = self.enter_context(store)

    def install_admin(self) -> None:
        """Install the operator's release on the admin machine, or upgrade to it."""
        environment = self.directory / "admin-venv"
        self.run(
            f"{sys.executable} -m venv {environment} && cd {self.release} && {environment}/bin/pip install -q "
            f"--upgrade --isolated --no-index -f {self._wheels} -c {NODE_VERSIONS} '.[{','.join(EXTRAS)}]'"
        )
        self._programs = environment / "bin"

    def install_nodes(self, release: str, *numbers: int) -> None:
        (commands,) = self.read_blocks(PRODUCTION, "Install")
        for number in numbers:
            self.run_on(number, f"cd {release}\n{commands}")

    def replace_nodes(self, *numbers: int) -> None:
        for number in numbers:
            self._destroy(f"node-{number}")
        for number in numbers:
            self._create_disk(f"node-{number}")
            self._boot(f"node-{number}")
        self.install_nodes("new", *numbers)

    def reboot_nodes(self, *numbers: int) -> None:
        """Kill these machines, and then boot them from their disks."""
        for number in numbers:
            self._destroy(f"node-{number}")
        for number in numbers:
            self._boot(f"node-{number}")

    def fetch_metrics(self, number: int) -> str:
        with urllib.request.urlopen(f"http://{self.hosts.ip[f'node-{number}']}:9441/metrics", timeout=60) as page:
            return page.read().decode()

    def find_machine(self, address: str) -> int:
        return int(address.removeprefix("node-").removesuffix(":7441"))

    def set_up_home(self, commands: str) -> None:
        """Create the site's account, and run `commands` in its home directory, unless the result is cached."""
        digest = hashlib.sha256(commands.encode() + (ROOT / PLONE_VERSIONS).read_bytes()).hexdigest()[:16]
        cached, home = self._root.with_name(f"home-{digest}"), self.directory / "home/plone"
        is_cached = cached.exists()
        if is_cached:
            subprocess.run(["cp", "-a", cached, home], check=True)
        copied = [".ssh", *self.checkouts]
        self.run_as(
            f"root@{SITE}",
            f"useradd -m -s /bin/bash plone; cp -r {' '.join(copied)} ~plone; chown -R plone: ~plone",
        )
        if not is_cached:
            self.run_as(LOGIN, commands)
            copy = self.directory / "home-copy"
            subprocess.run(["cp", "-a", home, copy], check=True)
            for name in copied:
                shutil.rmtree(copy / name)
            copy.rename(cached)

    def _set_up_ssh(self) -> None:
        """Make `ssh` and `scp` use a key of their own, and nothing in the user's home directory."""
        key, config = self.directory / "ssh-key", self.directory / "ssh-config"
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
        known = self.directory / "known-hosts"
        known.write_text(f"node-*,{SITE} {(self._root / 'etc/ssh/ssh_host_ed25519_key.pub').read_text()}")
        config.write_text(
            f"IdentityFile {key}\nIdentityAgent none\nUserKnownHostsFile {known}\nUpdateHostKeys no\n"
            "BatchMode yes\nKexAlgorithms curve25519-sha256\n"
        )
        for name in ("ssh", "scp"):
            (self.directory / "bin" / name).write_text(f'#!/bin/sh\nexec {shutil.which(name)} -F {config} "$@"\n')
            (self.directory / "bin" / name).chmod(0o755)

    def _create_disk(self, name: str) -> None:
        disk = self.directory / name
        shutil.rmtree(disk, ignore_errors=True)
        files = {
            "etc/hostname": name,
            "etc/hosts": (self.directory / "etc/hosts").read_text(),
            "etc/resolv.conf": "",
            "etc/apt/sources.list": "",  # the packages are installed already
            "etc/pip.conf": "[global]\nno-index = true\nfind-links = /wheels\n",
            "root/.ssh/authorized_keys": (self.directory / "ssh-key.pub").read_text(),
        }
        for path, text in files.items():
            (disk / "upper" / path).parent.mkdir(parents=True, exist_ok=True)
            (disk / "upper" / path).write_text(text)
        for release, checkout in self.checkouts.items():
            shutil.copytree(checkout, disk / "upper/root" / release)
        for each in ("work", "merged"):
            (disk / each).mkdir()

    def _boot(self, name: str) -> None:
        """Boot a machine, and wait until it accepts logins."""
        disk = self.directory / name
        cgroup = own_name()
        self._cgroups[name] = [each / cgroup for each in _HIERARCHIES if (each / "cgroup.procs").exists()]
        limits = None if name == SITE else self._limits
        memory_cgroup = find_memory_hierarchy() / cgroup
        if limits and memory_cgroup not in self._cgroups[name]:
            self._cgroups[name].append(memory_cgroup)
        script = "".join(f"mkdir {each}; echo $$ > {each}/cgroup.procs\n" for each in self._cgroups[name])
        script += limits.format_commands(memory_cgroup) if limits else ""
        shared = ["home"] if name == SITE else [] if self.has_bucket else ["mnt/raftstorage", "mnt/backups"]
        script += f"""
            mount -t overlay -o lowerdir={self._root},upperdir=upper,workdir=work overlay merged
            mount -t tmpfs tmpfs /run/systemd
            exec systemd-nspawn --quiet --boot --directory=merged --machine={name} --register=no --keep-unit \\
                --network-namespace-path={self.hosts.locate_namespace(name)} --resolv-conf=off --timezone=off \\
                --link-journal=no --console=read-only --bind-ro={self._wheels}:/wheels \\
                {limits.format_bind_options(disk) if limits else ""} \\
                {" ".join(f"--bind={self.directory}/{each}:/{each}" for each in shared)}
        """
        with (self.directory / f"{name}.log").open("a") as log:
            self.hosts.processes[name] = process = subprocess.Popen(
                ["unshare", "--mount", "sh", "-ec", script],
                cwd=disk,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.wait_for(lambda: process.poll() is not None or not self.call(f"ssh root@{name} true")[0], name)
        require(process.poll() is None, f"{name} did not boot: {self.hosts.read_log(name)}")

    def _destroy(self, name: str) -> None:
        """Save a machine's log, and kill all its processes simultaneously."""
        process = self.hosts.processes.get(name)
        if process is not None and process.poll() is None:
            self.call(f"ssh root@{name} journalctl --no-pager >> {name}.journal")
            for init in psutil.Process(process.pid).children():
                init.send_signal(signal.SIGKILL)
            process.wait(self.timeout_seconds)
        for cgroup in self._cgroups.pop(name, ()):
            for path, _, _ in os.walk(cgroup, topdown=False):
                with suppress(FileNotFoundError):
                    Path(path).rmdir()

    def call(self, commands: str) -> tuple[int, str]:
        path = os.pathsep.join([str(self.directory / "bin"), str(self._programs), os.defpath])
        # Each call has its own mount namespace.
        script = commands if self.has_bucket else f"mount --bind mnt /mnt\n{commands}"
        variables = {"PATH": path, "COLUMNS": 200}
        return self.hosts.call(ADMIN, "bash", "-ec", script, variables=variables, timeout=self.timeout_seconds)
