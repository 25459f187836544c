"""A campaign's directory, which holds its draw and its verdicts, and the report on them."""

from __future__ import annotations

import json
import tomllib
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.mutation.areas import ROOT, SAFETY_AREAS
from tests.mutation.guards import GUARD_KINDS, find_changed_guards, find_guard_group, find_guards
from tests.mutation.mutants import Mutant, draw, find_sites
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

    @property
    def group(self) -> str:
        """The report's row: the group for a guard of `GUARDED_MODULES`, and otherwise the area."""
        return (self.kind in GUARD_KINDS and find_guard_group(self.module)) or self.area

    def __str__(self) -> str:
        return f"{self.id} {self.kind} {self.area} {self.module} {self.function}"


def _map_areas() -> dict[str, str]:
    """Return the area of each module that may be mutated."""
    return {module: area.name for area in SAFETY_AREAS for module in area.modules}


def _list_sites() -> list[list[Mutant]]:
    return [site for module in _map_areas() for site in find_sites(module, (ROOT / module).read_bytes())]


class Campaign:
    def __init__(self, directory: Path) -> None:
        self._draw = directory / "draw.json"
        self._verdicts = directory / "verdicts.jsonl"

    @property
    def is_drawn(self) -> bool:
        return self._draw.exists()

    def draw(self, seed: int, count: int, kinds: Sequence[str], excluded: set[str]) -> None:
        sites = _list_sites()
        mutants = draw(sites, seed, count, kinds, excluded)
        candidates = ", ".join(f"{sum(site[0].kind == kind for site in sites)} {kind}" for kind in kinds)
        self._save_draw(f"seed {seed} drew {len(mutants)} mutants from these sites: {candidates}", mutants)

    def draw_guards(self, since: str | None) -> None:
        """Take every guard of `GUARDED_MODULES`, or those of all safety areas that changed since a git revision.

        This replaces an earlier draw. A guard that has not changed since that draw keeps its verdict.
        """
        mutants = []
        for module in _map_areas():
            if since:
                mutants += find_changed_guards(ROOT, module, since)
            elif find_guard_group(module):
                mutants += find_guards(module, (ROOT / module).read_bytes())
        mutants.sort(key=lambda mutant: list(GUARD_KINDS).index(mutant.kind))
        self._save_draw(f"{len(mutants)} guards" + (f" have changed since {since}" if since else ""), mutants)

    def _save_draw(self, description: str, mutants: Iterable[Mutant]) -> None:
        areas, drawn = _map_areas(), []
        for each in mutants:
            diff = each.format_diff((ROOT / each.module).read_bytes())
            drawn.append(DrawnMutant(each.id, each.kind, areas[each.module], each.module, each.function, diff))
        self._draw.parent.mkdir(parents=True, exist_ok=True)
        fields = {"description": description, "mutants": list(map(asdict, drawn))}
        self._draw.write_text(json.dumps(fields, indent=1))
        print(description)

    def describe_draw(self) -> str:
        return json.loads(self._draw.read_text())["description"]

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
    """Return the kind of reason of each explained mutant. See reasons/README.md for the format."""
    kinds = {}
    for path in REASONS.glob("*.toml"):
        for kind, reasons in tomllib.loads(path.read_text()).items():
            if kind not in KINDS_OF_REASON:
                raise ValueError(f"{path} has the unknown table [{kind}]: use one of {KINDS_OF_REASON}")
            for key, reason in reasons.items():
                kinds |= dict.fromkeys(reason["ids"].split() if isinstance(reason, dict) else [key], kind)
    return kinds


def find_obsolete_reasons() -> set[str]:
    """Return the ids whose statements have been edited, moved or deleted."""
    return load_reasons().keys() - {mutant.id for site in _list_sites() for mutant in site}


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
    by_group: dict[str, Counter[str]] = {}
    by_kind: dict[str, Counter[str]] = {}
    for mutant in mutants:
        verdict = verdicts.get(mutant.id, Verdict("pending", ""))
        columns = ["drawn", verdict.outcome]
        if verdict.outcome == "survived":
            columns.append(reasons.get(mutant.id, "unexplained"))
            if mutant.id not in reasons:
                print(f"\n{mutant}\n{verdict.detail}\n{mutant.diff}")
        by_group.setdefault(mutant.group, Counter()).update(columns)
        by_kind.setdefault(mutant.kind, Counter()).update(columns)
    total = sum(by_group.values(), Counter())
    _print_table("modules", by_group.items())
    _print_table("kind", [*sorted(by_kind.items()), ("total", total)])
    print(f"\ncaught {_format_score(total)} of the mutants that may change behaviour")
    return not total["pending"] and not total["unexplained"]
