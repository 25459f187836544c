"""The manual's rehearsal of a failover, which runs in containers and in CI."""

from __future__ import annotations

import json
import re
import sys
from concurrent.futures import ThreadPoolExecutor

from tests.campaigns.systemd.machines import require
from tests.campaigns.systemd.manual import DRILLS
from tests.campaigns.systemd.site import Site
from tests.support.manual import read_blocks

SECTION = DRILLS, "Rehearse a failover with systemd"


def rehearse_failover(site: Site) -> int:
    """Kill the leader under `drill watch`, and return the number of its machine."""
    machines = site.machines
    watch, kill = read_blocks(*SECTION)
    machines.run_as_admin(*read_blocks(DRILLS, "Give the drill its own database"))
    watch = watch.strip().replace("raftstorage ", f"echo $$ > drill.pid && exec {sys.executable} -m raftstorage ")
    log = machines.directory / "drill.log"
    log.write_text("")

    def wait_for_line(pattern: str) -> str:
        machines.wait_for(lambda: drill.done() or re.search(pattern, log.read_text()), f"the line {pattern!r}")
        require(not drill.done(), f"the drill has ended early: {log.read_text()}")
        return re.findall(pattern, log.read_text())[0]

    with site.editing(), ThreadPoolExecutor(1) as shell:
        drill = shell.submit(machines.run_as_admin, f"{watch} --writers 1 --json <<<drill >drill.json 2>drill.log")
        try:
            address = wait_for_line(r"ready: the leader is node \d+ at (\S+:\d+)")
            number = machines.find_machine(address)
            machines.run_as_admin(f"n={number}\n{kill}")
            wait_for_line("the leader is now")
        finally:
            if not drill.done():
                machines.run("kill -INT $(cat drill.pid)")
    output = (machines.directory / "drill.json").read_text()
    require(not drill.exception(), f"the drill has failed: {log.read_text()}{output}")
    report = json.loads(output)
    require(report["ok"] and report["faults"], f"the drill has not passed a failover: {output}")
    require((machines.directory / "failover.html").exists(), "the drill has written no report")
    print(f"  the drill has passed: {[each['what'] for each in report['events']]}", flush=True)
    return number
