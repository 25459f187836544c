"""Draw mutants of safety-critical code, and run their nearest tests.

    python -m tests.mutation guards build/guards --since REVISION  # draws, runs and reports; repeat it to resume
    python -m tests.mutation draw build/first --seed 1 --count 300
    python -m tests.mutation draw build/order --seed 1 --count 60 --kinds swap variable wait
    python -m tests.mutation run build/first       # resumes if it was interrupted
    python -m tests.mutation report build/first    # prints each survivor that has no reason

A mutant has one mistake, such as a wrong comparison or a missing call, in a module that `areas.py` names. It gets
up to 60 seconds of tests, without simulations and end-to-end tests, which are too slow. Running requires Linux.

Without --since, `guards` tries every guard, but only in restores, imports and exports, the write-ahead log, the
engine's commits, the client's cache, and prunes. `--seconds 5` shortens a run, but reports more survivors.

A survivor needs a test, or a model-labelled reason in tests/mutation/reasons why it breaks no guarantee. The
report also lists the reasons whose code has moved or is gone. To see that a new test kills a survivor:

    python -m tests.mutation run build/first --only ID --tests tests/unit/FILE.py::TEST

Set TMPDIR=/dev/shm to keep the tests' files in memory.
"""

from __future__ import annotations

import argparse
import signal
import sys
from dataclasses import replace
from pathlib import Path

from tests.mutation.areas import ROOT, SAFETY_AREAS
from tests.mutation.baseline import Baseline
from tests.mutation.campaign import Campaign, DrawnMutant, find_obsolete_reasons, load_reasons, print_report
from tests.mutation.guards import GUARD_KINDS, GUARDED_MODULES
from tests.mutation.mutants import KINDS, find_sites
from tests.mutation.sandbox import open_sandbox
from tests.mutation.trial import DEFAULT_BUDGET_SECONDS, try_nearest_tests, try_tests


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m tests.mutation", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    commands = parser.add_subparsers(dest="command", required=True)
    guards = commands.add_parser(
        "guards",
        help="try every guard of the modules that protect data",
        description="; ".join(f"`{kind}` {effect}" for kind, effect in GUARD_KINDS.items()),
    )
    draw = commands.add_parser("draw", help="start a campaign with a random sample of all mistakes")
    run = commands.add_parser("run", help="try the mutants that have no verdict")
    report = commands.add_parser("report", help="print survivors and the score")
    for command in (guards, draw, run, report):
        command.add_argument("directory", type=Path, help="holds the campaign's draw and verdicts")
    for command in (run, report):
        command.add_argument(
            "--area", nargs="+", choices=[area.name for area in SAFETY_AREAS], help="only these areas"
        )
    parser.set_defaults(area=None, only=None, survivors=False, tests=None, first=False)
    guards.add_argument(
        "--since",
        metavar="REVISION",
        help="instead, the guards of all safety areas that changed since this commit",
    )
    groups = dict.fromkeys([*GUARDED_MODULES, *(area.name for area in SAFETY_AREAS)])
    for command in (guards, run, report):
        command.add_argument("--group", nargs="+", choices=groups, help="only these rows of the report")
    draw.add_argument("--seed", type=int, default=1)
    draw.add_argument("--count", type=int, default=300)
    kinds = "; ".join(f"`{kind}` {effect}" for kind, effect in KINDS.items())
    draw.add_argument(
        "--kinds", nargs="+", choices=KINDS, default=list(KINDS), help=f"draw these in equal shares: {kinds}"
    )
    draw.add_argument("--exclude", nargs="+", type=Path, default=[], metavar="DIRECTORY", help="earlier campaigns")
    again = run.add_mutually_exclusive_group()
    again.add_argument("--only", nargs="+", metavar="ID", help="try these mutants, even if they have a verdict")
    again.add_argument("--survivors", action="store_true", help="try the survivors that have no reason again")
    run.add_argument("--tests", nargs="+", help="run these files or tests instead, and record only a kill")
    for command in (guards, run):
        command.add_argument(
            "--seconds", type=float, default=DEFAULT_BUDGET_SECONDS, help="test time for each mutant (default: 60)"
        )
        command.add_argument(
            "--baseline", type=Path, help="the baseline's cache (default: `baseline` beside the directory)"
        )
    report.add_argument("--first", action="store_true", help="use each mutant's first verdict, not its latest")
    return parser.parse_args()


def select_mutants(campaign: Campaign, options: argparse.Namespace) -> list[DrawnMutant]:
    """Return the mutants that the command concerns, area by area."""
    areas = options.area or [area.name for area in SAFETY_AREAS]
    drawn = [mutant for mutant in campaign.load_mutants() if not options.group or mutant.group in options.group]
    return [mutant for area in areas for mutant in drawn if mutant.area == area]


def select_trials(campaign: Campaign, options: argparse.Namespace) -> list[DrawnMutant]:
    """Return the mutants that the command must try."""
    mutants = select_mutants(campaign, options)
    if options.only:
        if unknown := set(options.only) - {mutant.id for mutant in mutants}:
            sys.exit(f"not among the drawn mutants: {' '.join(unknown)}")
        return [mutant for mutant in mutants if mutant.id in options.only]
    verdicts = campaign.load_verdicts()
    if options.survivors:
        survivors = {key for key, verdict in verdicts.items() if verdict.outcome == "survived"} - set(
            load_reasons()
        )
        return [mutant for mutant in mutants if mutant.id in survivors]
    return [mutant for mutant in mutants if mutant.id not in verdicts]


def run_mutants(campaign: Campaign, options: argparse.Namespace) -> None:
    selected = select_trials(campaign, options)
    with open_sandbox(ROOT) as sandbox:
        cache = options.baseline or options.directory.parent / "baseline"
        baseline = Baseline(cache, sandbox, [module for area in SAFETY_AREAS for module in area.modules])
        for area in SAFETY_AREAS:
            in_area = [drawn for drawn in selected if drawn.area == area.name]
            nearest = baseline.load(area.campaign_tests) if in_area and not options.tests else []
            mutants = {
                mutant.id: mutant
                for module in {drawn.module for drawn in in_area}
                for site in find_sites(module, (sandbox.root / module).read_bytes())
                for mutant in site
            }
            for drawn in in_area:
                if (mutant := mutants.get(drawn.id)) is None:
                    print(f"{drawn}: not tried, because its statement has changed since the draw")
                    continue
                if options.tests:
                    verdict = try_tests(sandbox, mutant, [options.tests], {})
                else:
                    verdict = try_nearest_tests(
                        sandbox, replace(mutant, kind=drawn.kind), nearest, options.seconds
                    )
                if not options.tests or verdict.outcome != "survived":
                    campaign.record(drawn, verdict)
                print(f"{drawn}: {verdict.outcome}: {verdict.detail}")


def main() -> int:
    options = parse_arguments()
    sys.stdout.reconfigure(line_buffering=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the tests' processes are killed too
    campaign = Campaign(options.directory)
    if options.command == "draw":
        if campaign.is_drawn:
            sys.exit(f"{options.directory} already has a campaign: choose another directory")
        excluded = {mutant.id for earlier in options.exclude for mutant in Campaign(earlier).load_mutants()}
        campaign.draw(options.seed, options.count, options.kinds, excluded)
        return 0
    if options.command == "run":
        run_mutants(campaign, options)
        return 0
    if options.command == "guards":
        campaign.draw_guards(options.since)
        run_mutants(campaign, options)
        if obsolete := find_obsolete_reasons():
            print("these reasons name no mutant any more, so move or delete them:", *sorted(obsolete))
    else:
        print(campaign.describe_draw())
    return int(not print_report(select_mutants(campaign, options), campaign.load_verdicts(first=options.first)))


if __name__ == "__main__":
    sys.exit(main())
