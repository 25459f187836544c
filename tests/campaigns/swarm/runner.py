"""Starts the host and runs the steps. This module is PID 1 of the namespaces that `__main__.py` creates."""

from __future__ import annotations

import os
import sys
import threading
import traceback
from pathlib import Path

from tests.campaigns.kubernetes.runner import step
from tests.campaigns.swarm.campaign import STEPS, Campaign
from tests.campaigns.swarm.host import ADDRESS, Host
from tests.campaigns.swarm.images import build_images
from tests.unit.ops.backups.real_stores import seaweedfs


def exit_at_end_of_input() -> None:
    while os.read(sys.stdin.fileno(), 4096):
        pass
    os._exit(1)


def main(plone: Path, directory: Path, keep: bool) -> int:
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"  # for the admin machine
    watcher = threading.Thread(target=exit_at_end_of_input, daemon=True)
    watcher.start()
    host, status = Host(directory), 0
    (directory / "s3").mkdir()
    with seaweedfs(directory / "s3", ADDRESS) as (bucket, variables):
        try:
            with step("images"):
                build_images(host, plone)
            campaign = Campaign(host, bucket, variables["AWS_ENDPOINT_URL"])
            for each in STEPS:
                with step(each.__name__):
                    each(campaign)
        except Exception:
            traceback.print_exc()
            host.print_diagnostics()
            status = 1
        print("a step failed" if status else "all steps passed")
        if keep:
            watcher.join()
    return status


if __name__ == "__main__":
    if os.getpid() != 1:
        sys.exit("this module mounts over /run and /srv, and needs its own namespaces: run tests.campaigns.swarm")
    if child := os.fork():  # Docker waits for orphans, such as a container's shim, until PID 1 has reaped them
        while (ended := os.wait())[0] != child:
            pass
        sys.exit(os.waitstatus_to_exitcode(ended[1]))
    sys.exit(main(Path(sys.argv[1]), Path(sys.argv[2]), bool(sys.argv[3])))
