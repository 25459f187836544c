"""Print the path of nginx, after unpacking Debian's package if nginx is not installed.

    python .ci/nginx.py [FOLDER]

Installing the package would start a server on port 80, so it is unpacked into FOLDER (default: .cache/nginx).
Exits with status 75 if the download fails, so that tests can be skipped.
"""

# ruff: noqa: T201 - this script prints its result

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

EX_TEMPFAIL = 75
EXECUTABLE = "usr/sbin/nginx"


def main() -> int:
    parser = argparse.ArgumentParser(description="Print the path of nginx.")
    parser.add_argument("folder", nargs="?", type=Path, default=Path(__file__).parent.parent / ".cache" / "nginx")
    folder: Path = parser.parse_args().folder
    installed = shutil.which("nginx", path="/usr/sbin:/usr/local/sbin:/usr/bin:/usr/local/bin")
    if installed:
        print(installed)
        return 0
    if not (folder / EXECUTABLE).exists():
        if shutil.which("apt-get") is None:
            print("nginx is not installed, and there is no apt-get", file=sys.stderr)
            return EX_TEMPFAIL
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder) as scratch:
            done = subprocess.run(
                ["apt-get", "download", "-q", "nginx"], cwd=scratch, capture_output=True, text=True
            )
            if done.returncode:
                print(f"cannot download nginx: {done.stderr.strip()}", file=sys.stderr)
                return EX_TEMPFAIL
            (package,) = Path(scratch).glob("*.deb")
            subprocess.run(["dpkg", "-x", package, folder], check=True)
    print(folder / EXECUTABLE)
    return 0


if __name__ == "__main__":
    sys.exit(main())
