"""Runs a pod's container as a process, with the network, user, volumes and environment from its manifest.

The host's programs and the current Python replace the image. The root file system is mounted in a namespace that
disappears with the process, so nothing is created outside the test's directory. Memory and CPU limits are not
enforced.
"""

from __future__ import annotations

import compileall
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from shlex import quote
from typing import Any

import grpc

from tests.support.helm.charts import ROOT

#: The environment variables that ops/image/Containerfile sets.
IMAGE = {
    "PATH": f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin",
    "LANG": "C.UTF-8",
    "PYTHONUNBUFFERED": "1",
}
WORKDIR = "/data"
SYSTEM = ("bin", "dev", "etc", "lib", "lib32", "lib64", "opt", "proc", "sbin", "sys", "usr")
PYTHON = {ROOT, Path(sys.prefix), Path(sys.base_prefix), Path(sys.base_prefix).resolve()}
if not (_PACKAGES := Path(grpc.__file__).parents[1]).is_relative_to(sys.prefix):  # added by a .pth file
    PYTHON.add(_PACKAGES)


class Machine:
    """The host on which containers run. `secrets` has a directory per Secret, and `hosts` is the shared
    /etc/hosts.
    """

    def __init__(self, directory: Path, secrets: Path) -> None:
        self.hosts = directory / "hosts"
        self.hosts.touch()
        self._directory = directory
        self._secrets = secrets
        self._root = directory / "root"
        self._root.mkdir()
        for package in ("client", "node", "ops", "proto"):  # as in the image, whose root is read-only too
            compileall.compile_dir(ROOT / package, quiet=2)

    def run(
        self,
        network: list[str],
        pod: dict[str, Any],
        args: list[str],
        variables: dict[str, str],
        log: Path,
        claims: dict[str, Path],
    ) -> subprocess.Popen[str]:
        """Run the command `args` in the pod's container.

        `network` is the command prefix that enters the pod's network namespace. `claims` maps volume claims to
        directories. Standard error is appended to `log`.
        """
        with log.open("a") as errors:
            return subprocess.Popen(
                [*network, "sh", "-ec", self._script(pod, claims), "sh", *args],
                env=IMAGE | variables,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
            )

    def _script(self, pod: dict[str, Any], claims: dict[str, Path]) -> str:
        """Return a shell script that mounts the root file system and then executes its arguments."""
        (container,) = pod["containers"]
        lines = [f"mount -t tmpfs -o mode=755 tmpfs {quote(str(self._root))}", f"cd {quote(str(self._root))}"]
        for path in (Path("/", name) for name in SYSTEM):
            if path.is_symlink():
                lines.append(f"ln -s {quote(str(path.readlink()))} .{path}")
            elif path.is_dir():
                lines.append(_mount(path, path))
        for volume in container["volumeMounts"]:
            lines.append(_mount(self._volume(pod, volume["name"], claims), Path(volume["mountPath"])))
            if volume.get("readOnly"):
                lines.append(f"mount -o remount,bind,ro .{volume['mountPath']}")
        lines += [_mount(path, path) for path in sorted(PYTHON) if path.parts[1] not in SYSTEM]
        lines.append(f"mount --bind {quote(str(self.hosts))} etc/hosts")
        where = container.get("workingDir", WORKDIR)
        user, limits = pod["securityContext"], container["securityContext"]
        if limits["readOnlyRootFilesystem"]:
            lines.append("mount -o remount,ro .")
        rights = f"--reuid={user['runAsUser']} --regid={user['runAsGroup']} --groups={user['fsGroup']}"
        rights += " --no-new-privs --inh-caps=-all --bounding-set=-all --pdeathsig=KILL"
        lines.append(f'exec chroot . env -C {where} setpriv {rights} "$@"')
        return "\n".join(lines)

    def _volume(self, pod: dict[str, Any], name: str, claims: dict[str, Path]) -> Path:
        """Return the directory to mount for a volume. It is accessible through the pod's group, not its user.

        `claims` holds the claims of a StatefulSet. Other claims belong to the release, and any pod may mount them.
        """
        own = {volume["name"]: volume for volume in pod["volumes"]}.get(name, {})
        if "secret" in own:
            directory = self._secrets / own["secret"]["secretName"]
        elif "persistentVolumeClaim" in own:
            directory = self._directory / own["persistentVolumeClaim"]["claimName"]
            directory.mkdir(exist_ok=True)
        elif own:  # an emptyDir or an ephemeral volume
            directory = Path(tempfile.mkdtemp(dir=self._directory, prefix=f"{name}-"))
        else:
            directory = claims[name]
            directory.mkdir(exist_ok=True)
        group = pod["securityContext"]["fsGroup"]
        # Like Kubernetes, change the group only if the top directory does not have it yet.
        if directory.stat().st_gid != group:
            for path in (directory, *directory.rglob("*")):
                if not path.is_symlink():
                    os.chown(path, -1, group)
                    path.chmod(path.stat().st_mode | (0o2070 if path.is_dir() else 0o040))
        return directory


def _mount(source: Path, at: Path) -> str:
    """Return the shell commands that bind-mount `source`. They must run in the new root directory."""
    return f"mkdir -p .{quote(str(at))}; mount --rbind {quote(str(source))} .{quote(str(at))}"
