"""The programs of the test cluster, installed once from conda-forge."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

VERSION = "1.34.3"
PACKAGES = (
    *(f"kubernetes-{part}={VERSION}" for part in ("server", "node", "client")),
    "etcd=3.4.16",
    "coredns=1.8.4",
    "seaweedfs>=4.18",
)
#: One program of each package.
PROGRAMS = ("kube-apiserver", "kubelet", "kubectl", "etcd", "coredns", "weed")
#: Maps each required program to the Debian 12 package that provides it.
DEBIAN_PACKAGES = {
    "buildah": "buildah",
    "conntrack": "conntrack",
    "containerd": "containerd",
    "ctr": "containerd",
    "debootstrap": "debootstrap",
    "gcc": "gcc",
    "ip": "iproute2",
    "iptables": "iptables",
    "openssl": "openssl",
    "runc": "runc",
    "unshare": "util-linux",
    "/usr/lib/cni/bridge": "containernetworking-plugins",
}


def missing() -> list[str]:
    """Return the Debian packages that must be installed first."""
    return sorted({package for program, package in DEBIAN_PACKAGES.items() if not shutil.which(program)})


def install(cache: Path) -> Path:
    """Return the directory with the programs of `PACKAGES`. Installs them if they are not in `cache`."""
    prefix = cache / f"kubernetes-{VERSION}"
    programs = prefix / "bin"
    if not all((programs / name).is_file() for name in PROGRAMS):
        channel = ["--override-channels", "--channel", "conda-forge"]
        subprocess.run(["micromamba", "create", "-qy", "--prefix", str(prefix), *channel, *PACKAGES], check=True)
    return programs
