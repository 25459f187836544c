"""A campaign's directory, which holds its draw and its verdicts, and the report on them."""

from __future__ import annotations

import json
import tomllib
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.mutation.areas import ROOT, SAFETY_AREAS
from tests.mutation.mutants import draw, find_sites
from tests.mutation.trial import Verdict

REASONS = Path(__file__).with_name("reasons")
#: An equivalent mutant changes no behaviour. A harmless one changes behaviour, but breaks no promise.
KINDS_OF_REASON = ("equivalent", "harmless")
COLUMNS = ("drawn", "pending", "killed", "hung", "survived", *KINDS_OF_REASON, "unexplained")


@dataclass(frozen=True)
class DrawnMutant:
    id: str
    kind: str
    area: str
    module: str
    function: str
    diff: str

    def __str__(self) -> str:
        return f"{self.id} {self.kind} {self.area} {self.module} {self.function}"


class Campaign:
    def __init__(self, directory: Path) -> None:
        self._draw = directory / "draw.json"
        self._verdicts = directory / "verdicts.jsonl"

    def draw(self, seed: int, count: int, kinds: Sequence[str], excluded: set[str]) -> None:
        areas = {module: area.name for area in SAFETY_AREAS for module in area.modules}
        sources = {module: (ROOT / module).read_bytes() for module in areas}
        sites = [site for module, source in sources.items() for site in find_sites(module, source)]
        drawn = []
        for each in draw(sites, seed, count, kinds, excluded):
            diff = each.format_diff(sources[each.module])
            drawn.append(DrawnMutant(each.id, each.kind, areas[each.module], each.module, each.function, diff))
        candidates = {kind: sum(site[0].kind == kind for site in sites) for kind in kinds}
        self._draw.parent.mkdir(parents=True, exist_ok=True)
        with self._draw.open("x") as file:
            json.dump({"seed": seed, "sites": candidates, "mutants": list(map(asdict, drawn))}, file, indent=1)
        print(self.describe_draw())

    def describe_draw(self) -> str:
        fields = json.loads(self._draw.read_text())
        sites = ", ".join(f"{count} {kind}" for kind, count in fields["sites"].items())
        return f"seed {fields['seed']} drew {len(fields['mutants'])} mutants from these sites: {sites}"

    def load_mutants(self) -> list[DrawnMutant]:
        return [DrawnMutant(**fields) for fields in json.loads(self._draw.read_text())["mutants"]]

    def load_verdicts(self, *, first: bool = False) -> dict[str, Verdict]:
        """Return each mutant's latest verdict, or its first."""
        lines = self._verdicts.read_text().splitlines() if self._verdicts.exists() else []
        records = map(json.loads, reversed(lines) if first else lines)
        return {record["id"]: Verdict(record["outcome"], record["detail"]) for record in records}

    def record(self, mutant: DrawnMutant, verdict: Verdict) -> None:
        with self._verdicts.open("a") as file:
            file.write(json.dumps({"id": mutant.id, **asdict(verdict)}) + "\n")


def load_reasons() -> dict[str, str]:
    """Return the kind of reason of each explained mutant."""
    kinds = {}
    for path in REASONS.glob("*.toml"):
        for kind, reasons in tomllib.loads(path.read_text()).items():
            if kind not in KINDS_OF_REASON:
                raise ValueError(f"{path} has the unknown table [{kind}]: use one of {KINDS_OF_REASON}")
            kinds |= dict.fromkeys(reasons, kind)
    return kinds


def _format_score(row: Counter[str]) -> str:
    caught = row["killed"] + row["hung"]
    changing = caught + row["harmless"] + row["unexplained"]
    return f"{caught} of {changing} ({caught / changing:.0%})" if changing else "none"


def _print_table(heading: str, rows: Iterable[tuple[str, Counter[str]]]) -> None:
    print(f"\n{heading:14}", *(f"{column:>8}" for column in COLUMNS), " caught")
    for name, row in rows:
        print(
            f"{name:14}", *(f"{row[column]:{max(8, len(column))}}" for column in COLUMNS), "", _format_score(row)
        )


def print_report(mutants: Sequence[DrawnMutant], verdicts: Mapping[str, Verdict]) -> bool:
    """Print the unexplained survivors and the scores. Returns whether every mutant was caught or explained."""
    reasons = load_reasons()
    by_area: dict[str, Counter[str]] = {}
    by_kind: dict[str, Counter[str]] = {}
    for mutant in mutants:
        verdict = verdicts.get(mutant.id, Verdict("pending", ""))
        columns = ["drawn", verdict.outcome]
        if verdict.outcome == "survived":
            columns.append(reasons.get(mutant.id, "unexplained"))
            if mutant.id not in reasons:
                print(f"\n{mutant}\n{verdict.detail}\n{mutant.diff}")
        by_area.setdefault(mutant.area, Counter()).update(columns)
        by_kind.setdefault(mutant.kind, Counter()).update(columns)
    total = sum(by_area.values(), Counter())
    _print_table("area", by_area.items())
    _print_table("kind", [*sorted(by_kind.items()), ("total", total)])
    print(f"\ncaught {_format_score(total)} of the mutants that may change behaviour")
    return not total["pending"] and not total["unexplained"]
