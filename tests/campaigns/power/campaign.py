"""Runs the controls and the planned cuts. `__main__.py` starts this module as PID 1 of new namespaces."""

import json
import os
import shutil
import subprocess
import sys
import time
import traceback
from collections import Counter
from pathlib import Path

from tests.campaigns.power import node_cuts
from tests.campaigns.power.oracle import Loss
from tests.campaigns.power.plan import KINDS, Cut, choose_series, plan_cuts
from tests.campaigns.power.processes import measure_cpu_seconds
from tests.campaigns.power.results import (
    FAULTS,
    INCONCLUSIVE,
    append_result,
    find_outcomes,
    format_summary,
    get_cut,
    read_results,
)
from tests.campaigns.power.rig import Failure, Rig, Timeout, VoidCut

OUTCOMES = {Loss: "lost", Failure: "failed", Timeout: "timeout", VoidCut: "void"}
EXIT_FAULT, EXIT_UNPROVEN = 1, 2
#: A cut without a conclusive outcome is tried this often in one run, and so is a control.
MAX_ATTEMPTS = 3
#: Cuts of nodes with a planted fault, and the outcome that each must have.
CONTROLS = {node_cuts.unsynced_log: "lost", node_cuts.hung_node: "timeout"}
#: A run ends after this many series whose disks it has kept for inspection.
MAX_KEPT_SERIES = 10


def run_series(run, cuts, seed, directory):
    """Make cuts on new disks in `directory`, and yield their results, up to the first that has not held.

    The time of the first cut includes the preparation of the series.
    """
    cpu, wall = measure_cpu_seconds(), time.monotonic()
    directory.mkdir()
    with Rig(directory, cuts[0].file_system) as rig:
        rounds = run(rig)
        for cut in cuts:
            rig.begin_round(cut.number, f"{seed} {cut.kind} {cut.file_system} {cut.number}")
            result = {"seed": seed, **cut._asdict(), "outcome": "held"}
            try:
                next(rounds)
            except tuple(OUTCOMES) as error:
                result |= {"outcome": OUTCOMES[type(error)], "problem": str(error)}
            earlier_cpu, earlier_wall, cpu, wall = cpu, wall, measure_cpu_seconds(), time.monotonic()
            result |= {"cpu_seconds": round(cpu - earlier_cpu, 2), "wall_seconds": round(wall - earlier_wall, 2)}
            yield result | rig.notes
            if result["outcome"] != "held":
                return


def can_detect_fault(control, file_system, seed, work):
    """Return whether a control has its expected outcome, and whether that outcome would fail the campaign."""
    for attempt in range(MAX_ATTEMPTS):
        cut = Cut(control.__name__, file_system, attempt)
        (result,) = run_series(control, [cut], seed, work / "control")
        shutil.rmtree(work / "control")
        print("control, which must not hold:", *cut, result["outcome"], result.get("problem", ""), flush=True)
        if result["outcome"] == CONTROLS[control]:
            return result["outcome"] in FAULTS
    return False


def run_cuts(cuts, seed, results, work):
    """Make the cuts. The logs and images of a series that has not held are moved beside `work`."""
    attempts, kept = Counter(), 0
    while cuts and kept < MAX_KEPT_SERIES:
        series, directory = choose_series(cuts), work / "series"
        for result in run_series(KINDS[series[0].kind].run, series, seed, directory):
            append_result(results, result)
            cut, outcome = get_cut(result), result["outcome"]
            print(*cut, outcome, result.get("problem", ""), flush=True)
            attempts[cut] += 1
            if outcome not in INCONCLUSIVE or attempts[cut] == MAX_ATTEMPTS:
                cuts.remove(cut)
        if outcome in ("held", "void"):
            shutil.rmtree(directory)
        else:
            kept += 1
            target = directory.rename(work.with_name("-".join(map(str, (*cut, attempts[cut])))))
            print(f"the logs and images are in {target}", flush=True)


def main(work, results, count, seed, kinds, file_systems):
    work, results = Path(work), Path(results)
    planned = plan_cuts(count, kinds, file_systems)
    done = find_outcomes(read_results(results), seed)
    if remaining := [cut for cut in planned if cut not in done]:
        if not all(can_detect_fault(control, each, seed, work) for each in file_systems for control in CONTROLS):
            print("the fault of a control went unnoticed, so cuts on this machine would prove nothing")
            return EXIT_UNPROVEN
        run_cuts(remaining, seed, results, work)
    print(format_summary(read_results(results)))
    done = find_outcomes(read_results(results), seed)
    if any(done.get(cut) in FAULTS for cut in planned):
        return EXIT_FAULT
    if missing := [cut for cut in planned if cut not in done]:
        print(f"{len(missing)} cuts have no conclusive outcome. Repeat the command to try them again")
        return EXIT_UNPROVEN
    return 0


if __name__ == "__main__":
    if os.getpid() != 1:
        sys.exit("this module needs its own namespaces: run `python -m tests.campaigns.power`")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    try:
        sys.exit(main(**json.loads(sys.argv[1])))
    except Exception:  # Python's own exit status would mean a fault of the product
        traceback.print_exc()
        sys.exit(EXIT_UNPROVEN)
