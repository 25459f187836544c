"""Command line of the power cut campaign: `python -m tests.campaigns.power RESULTS --cuts 500`.

The campaign proves that it can fail: each cut must lose an unsynced file, nodes that skip the log's sync must lose
commits, and a hung node must be reported. It does not cover a drive's own cache. Its file systems also hide
missing syncs of directories, which only the model disk finds.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Annotated

import typer
from raftstorage.ops.child import die_with_parent

from tests.campaigns.power.disk import MKFS_OPTIONS, find_skip_reason, wait_until_detached
from tests.campaigns.power.plan import KINDS

ROOT = Path(__file__).parents[3]
UNSHARE = ["unshare", "--mount", "--net", "--pid", "--mount-proc", "--fork", "--kill-child"]


def run_in_namespaces(work, settings):
    """Run the campaign as PID 1. However it ends, the kernel removes its processes, mounts and loop devices."""
    (temporary := work / "tmp").mkdir(parents=True)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAFTSTORAGE_")}
    child = subprocess.Popen(
        [
            *UNSHARE,
            sys.executable,
            "-m",
            "tests.campaigns.power.campaign",
            json.dumps({"work": str(work), **settings}),
        ],
        cwd=ROOT,
        env=environment | {"TMPDIR": str(temporary), "GRPC_VERBOSITY": "NONE"},
        stdin=subprocess.DEVNULL,
        start_new_session=True,
        preexec_fn=die_with_parent,
    )
    try:
        return child.wait()
    finally:
        child.kill()
        child.wait()
        wait_until_detached(work)
        shutil.rmtree(work)


def parse_names(text, known):
    names = text.split(",") if text else list(known)
    if unknown := [name for name in names if name not in known]:
        raise typer.BadParameter(f"{unknown[0]} is unknown. Choose from {', '.join(known)}")
    return names


def main(
    results: Annotated[Path, typer.Argument(help="File to append the results to. Its finished cuts are skipped.")],
    cuts: Annotated[
        int | None, typer.Option(min=0, help="Number of cuts. Default: one per kind and file system.")
    ] = None,
    seed: Annotated[int, typer.Option(help="Fixes the steps and delays, but not the scheduling.")] = 1,
    kinds: Annotated[str, typer.Option(help=f"Some of: {', '.join(KINDS)}. Separate them by commas.")] = "",
    fs: Annotated[str, typer.Option(help="File systems, separated by commas.")] = ",".join(MKFS_OPTIONS),
    scratch: Annotated[
        Path | None, typer.Option(exists=True, file_okay=False, help="Directory in which to create the images.")
    ] = None,
) -> None:
    """Cut the power of real file systems in image files, and check that nothing acknowledged is lost.

    A cut freezes the processes, shuts their file systems down without flushing the journals, kills the processes,
    and mounts the images again. `--cuts 0` only summarizes the results. The exit status is 1 after a loss, a
    failure or a timeout, and 2 if the run has not proven every cut.
    """
    names, file_systems = parse_names(kinds, KINDS), parse_names(fs, MKFS_OPTIONS)
    if reason := find_skip_reason(file_systems):
        print(f"cannot run the campaign: {reason}", file=sys.stderr)
        raise typer.Exit(2)
    count = len(names) * len(file_systems) if cuts is None else cuts
    settings = {"count": count, "seed": seed, "kinds": names, "file_systems": file_systems}
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    home = Path(tempfile.mkdtemp(prefix="power-", dir=scratch)).resolve()
    try:
        raise typer.Exit(run_in_namespaces(home / "work", {"results": str(results.resolve()), **settings}))
    finally:
        if not any(home.iterdir()):
            home.rmdir()


if __name__ == "__main__":
    typer.run(main)
