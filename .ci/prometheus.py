"""Print the directory of `prometheus` and `promtool`, after unpacking Debian's package if they are not on PATH.

    python .ci/prometheus.py [FOLDER]

Installing the package would start a server, so it is unpacked into FOLDER (default: .cache/prometheus). Exits with
status 75 if the download fails, so that tests can be skipped.
"""

# ruff: noqa: T201 - this script prints its result

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

PROGRAMS = ("prometheus", "promtool")
EX_TEMPFAIL = 75


class DownloadFailed(Exception):
    """apt is missing, or cannot download the package."""


def prometheus(folder: Path) -> Path:
    """Return the directory of both programs, downloading them if needed. Raises DownloadFailed if that fails."""
    installed = [shutil.which(program) for program in PROGRAMS]
    if all(installed):
        return Path(str(installed[0])).parent
    if all((folder / program).exists() for program in PROGRAMS):
        return folder
    if not shutil.which("apt-get") or not shutil.which("dpkg-deb"):
        raise DownloadFailed("this machine has no apt-get")
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder) as scratch:
        get = ["apt-get", "download", "-q", "prometheus"]
        got = subprocess.run(get, cwd=scratch, capture_output=True, text=True)
        if got.returncode:
            raise DownloadFailed(got.stderr.strip())
        (package,) = Path(scratch).glob("*.deb")
        unpacked = Path(scratch) / "unpacked"
        subprocess.run(["dpkg-deb", "-x", package, unpacked], check=True)
        for program in PROGRAMS:
            (unpacked / "usr" / "bin" / program).replace(folder / program)
    return folder


def main() -> int:
    default = Path(__file__).parent.parent / ".cache" / "prometheus"
    try:
        print(prometheus(Path(sys.argv[1]) if len(sys.argv) > 1 else default))
    except DownloadFailed as failure:
        print(f"cannot get Debian's package prometheus: {failure}", file=sys.stderr)
        return EX_TEMPFAIL
    return 0


if __name__ == "__main__":
    sys.exit(main())
