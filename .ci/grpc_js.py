"""Downloads gRPC's JavaScript client with npm, and prints the directory that contains its node_modules.

    python .ci/grpc_js.py [FOLDER]

The download is cached in FOLDER (default: .cache/grpc-js). Exits with status 75 if npm is missing or the download
fails, so that tests can be skipped.
"""

# ruff: noqa: T201 - this script prints its result

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
from pathlib import Path

EX_TEMPFAIL = 75
PINNED = ("@grpc/grpc-js@1.14.7", "@grpc/proto-loader@0.8.1")


def main() -> int:
    parser = argparse.ArgumentParser(description="Print the folder with gRPC's client for JavaScript.")
    parser.add_argument(
        "folder", nargs="?", type=Path, default=Path(__file__).parent.parent / ".cache" / "grpc-js"
    )
    folder: Path = parser.parse_args().folder
    done = folder / "-".join(PINNED).replace("/", "-")
    if not done.exists():
        if shutil.which("npm") is None:
            print("this machine has no npm", file=sys.stderr)
            return EX_TEMPFAIL
        folder.mkdir(parents=True, exist_ok=True)
        options = ("--prefix", folder, "--ignore-scripts", "--no-audit", "--no-fund", "--no-save")
        installed = subprocess.run(["npm", "install", *options, *PINNED], capture_output=True, text=True)
        if installed.returncode:
            print(f"cannot download {PINNED[0]}: {installed.stderr.strip()}", file=sys.stderr)
            return EX_TEMPFAIL
        done.touch()
    print(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
