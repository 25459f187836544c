"""The results file, which has a line of JSON for each attempt at a cut, and its summary."""

import json
from collections import Counter

from tests.campaigns.power.plan import Cut

#: The outcomes that show a fault, and those that show nothing. A resumed run repeats only the latter.
FAULTS, INCONCLUSIVE = ("lost", "failed", "timeout"), ("void",)
COLUMNS = ("held", "interrupted", *FAULTS, *INCONCLUSIVE)


def read_results(path):
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def append_result(path, result):
    with path.open("a") as file:
        file.write(json.dumps(result) + "\n")


def get_cut(result):
    return Cut(*(result[field] for field in Cut._fields))


def find_outcomes(results, seed):
    """Return the outcome of each cut with this seed that needs no further attempt."""
    return {
        get_cut(each): each["outcome"]
        for each in results
        if each["seed"] == seed and each["outcome"] not in INCONCLUSIVE
    }


def format_summary(results):
    """Return a table by kind and file system. `interrupted` counts the held cuts that hit a running command."""
    groups = {}
    for each in results:
        groups.setdefault(f"{each['kind']} {each['file_system']}", []).append(each)
    lines = [f"{'':30}" + "".join(f"{name:>12}" for name in (*COLUMNS, "CPU s/cut", "wall s/cut"))]
    for name, group in [*sorted(groups.items()), ("total", results)] if results else []:
        counts = Counter(each["outcome"] for each in group)
        counts["interrupted"] = sum(each["outcome"] == "held" and each.get("interrupted", False) for each in group)
        means = [sum(each[key] for each in group) / len(group) for key in ("cpu_seconds", "wall_seconds")]
        cells = [*(counts[column] for column in COLUMNS), *(f"{mean:.1f}" for mean in means)]
        lines.append(f"{name:30}" + "".join(f"{cell:>12}" for cell in cells))
    return "\n".join(lines)
