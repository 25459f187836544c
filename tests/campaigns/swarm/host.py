"""A Docker host in the current namespaces, with its own daemon, socket, /run and /srv."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path

from tests.campaigns.kubernetes import cgroups
from tests.campaigns.kubernetes.machine import SECONDS

ADDRESS = "192.0.2.1"
#: The machines to which the site grows. They are further addresses of the host.
NODE_ADDRESSES = {f"node-{number}": f"192.0.2.1{number}" for number in (1, 2, 3)}
SOCKET = "unix:///run/campaign-docker.sock"
#: The state of an earlier run, which the daemon must not resume.
STATE_FOLDERS = ("containerd", "network", "swarm")


class Host:
    """Starts the daemon, which ends with the PID namespace. Its images stay in the parent of `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.cache = directory, directory.parent
        self._environment = {"PATH": "/usr/sbin:/usr/bin", "HOME": str(directory), "DOCKER_HOST": SOCKET}
        for name in STATE_FOLDERS:
            shutil.rmtree(self.cache / "docker" / name, ignore_errors=True)
        self.sh(f"""
            mkdir srv && mount --bind srv /srv
            for each in /run /etc/docker; do mount -t tmpfs none $each; done
            mount -o bind,ro /proc/sys/kernel /proc/sys/kernel  # no namespace isolates these settings
            ip link add uplink type veth peer name unplugged
            ip address add {ADDRESS}/24 dev uplink
            for each in lo uplink unplugged; do ip link set $each up; done
            dockerd --host {SOCKET} --data-root '{self.cache}/docker' \\
                --cgroup-parent {cgroups.create(directory, "host")} \\
                --dns {ADDRESS} --exec-opt native.cgroupdriver=cgroupfs >dockerd.log 2>&1 &
            until docker info >/dev/null 2>&1; do kill -0 $! || {{ cat dockerd.log; exit 1; }}; sleep 1; done
        """)
        self._create_swarm()

    def replace(self) -> None:
        """Lose everything but the images: the Swarm with its secrets and networks, the volumes and /srv."""
        self.sh('docker swarm leave --force; while [ -n "$(docker ps -q)" ]; do sleep 1; done; rm -r srv/*')
        self._create_swarm()

    def add_node_addresses(self) -> None:
        self.sh("cp /etc/hosts hosts && mount --bind hosts /etc/hosts")
        for name, address in NODE_ADDRESSES.items():
            self.sh(f"ip address add {address}/24 dev uplink && echo {address} {name} >>hosts")

    def _create_swarm(self) -> None:
        self.sh(f"""
            docker container prune -f && docker volume prune -f
            docker swarm init --advertise-addr {ADDRESS}
            docker network create --driver overlay --attachable nw-public
        """)

    def run(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run a script as root. Standard error is part of the output."""
        return subprocess.run(
            ["bash", "-euc", script],
            cwd=self.directory,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=3 * SECONDS,
        )

    def sh(self, script: str) -> str:
        """Run a script that must succeed, and return its output."""
        done = self.run(script)
        assert not done.returncode, f"{script}\nexit status {done.returncode}\n{done.stdout}"
        return done.stdout.strip()

    def list_containers(self, service: str, options: str = "") -> list[str]:
        return self.sh(
            f"docker ps -q --no-trunc -f label=com.docker.swarm.service.name={service} {options}"
        ).split()

    def find_address(self, container: str) -> str:
        """Return the IP address at which the host reaches a container of an overlay network."""
        (bridge,) = json.loads(self.sh("docker network inspect docker_gwbridge"))
        return str(bridge["Containers"][container]["IPv4Address"]).partition("/")[0]

    def print_diagnostics(self) -> None:
        tasks = "docker service ls -q | xargs -r docker service ps --no-trunc"
        print(self.run(f"tail dockerd.log; {tasks}; docker ps -aq | xargs -rtn1 docker logs --tail 15").stdout)
