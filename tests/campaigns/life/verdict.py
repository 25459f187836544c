"""Judges the samples of a run of `python -m tests.campaigns.life`: `python -m tests.campaigns.life.verdict FILE`.

The file has a line of JSON for each step, with its `counters`, `measures` and `problems`. A complete run ends with
a line that has only the `problems` of the final checks.
"""

import argparse
import json
import sys
from pathlib import Path
from statistics import median

#: In a run with fewer packs, prunes or elections, the slack below would hide a leak.
MIN_EVENTS = 300
#: The limit exceeds the log's cache, so that the cache fills too.
LOG_KEEP_MIB, LOG_SEGMENT_MIB = 48, 64
#: A measure has levelled off if its median in the last quarter of the run exceeds that in the quarter before by
#: at most GROWTH of what it had grown until then, plus the slack of its unit. Steady growth gives 0.4.
#: Maxima would depend on chance, because some samples catch the backup job with requests in flight.
GROWTH = 0.1
SLACK = {"MiB": 3, "descriptors": 4, "threads": 4, "files": 8, "series": 20, "bytes": 200, "requests": 20}


def find_growth(steps):
    """Print the median of each measure in each quarter of the run, and yield a problem for each that grows."""
    size = len(steps) // 4
    for name in steps[0]["measures"]:
        values = [step["measures"][name] for step in steps[-4 * size :]]
        *_, before, last = medians = [median(values[start : start + size]) for start in range(0, 4 * size, size)]
        print(f"{name:24}", *(f"{each:10.1f}" for each in medians))
        if last - before > GROWTH * max(before - values[0], 0) + SLACK[name.split()[-1]]:
            yield f"{name} has grown from {before} to {last}"


def check_counters(steps):
    """Yield a problem unless the run had enough events, and a log at its limit throughout its second half."""
    middle, last = steps[len(steps) // 2]["counters"], steps[-1]["counters"]
    print(f"{len(steps)} steps:", last)
    for name in "packs", "prunes", "elections":
        if last[name] < MIN_EVENTS:
            yield f"{last[name]} {name} are too few to show that the measures level off"
    if not 1 < middle["first index"] < last["first index"]:
        yield "the log has not been at its limit for half of the run"
    # The retained entries can begin at the end of one segment, and end at the start of another.
    if (largest := max(step["measures"]["log MiB"] for step in steps)) > LOG_KEEP_MIB + 2 * LOG_SEGMENT_MIB:
        yield f"the log has grown to {largest} MiB"


def judge_samples(path):
    """Print the verdict on the samples in a file, and return the exit status."""
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    steps = [line for line in lines if "measures" in line]
    problems = [problem for line in lines for problem in line["problems"]]
    if len(steps) == len(lines):
        problems.append("the run has not reached its final checks")
    if len(steps) >= 4:
        problems += [*find_growth(steps), *check_counters(steps)]
    print("\n".join(problems) or "everything has levelled off, and the backup is right")
    return int(bool(problems))


if __name__ == "__main__":
    parser = argparse.ArgumentParser("python -m tests.campaigns.life.verdict")
    parser.add_argument("samples", type=Path)
    sys.exit(judge_samples(parser.parse_args().samples))
