"""One run: a random sequence of an operator's steps, with production code on a simulated clock and network."""

from __future__ import annotations

import tempfile
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from pathlib import Path
from typing import Any
from unittest import mock

from raftstorage.client.cluster.catalog import Catalog

from tests.simulation.lifecycle.site import Site
from tests.simulation.lifecycle.steps import Steps
from tests.simulation.mutants.lifecycle import BY_NAME
from tests.simulation.sites.programs import Programs
from tests.simulation.sites.scenario import Outcome
from tests.simulation.world import Trace, Violation, World

#: Sequences of methods of `Steps`. Independent random steps would rarely line up like this.
EPISODES = (
    "copy_volume commit back_up follow roll_back commit pack back_up follow",
    "delete follow back_up copy_volume pack follow roll_back undo follow back_up",
    "back_up commit commit pack commit back_up restore_all",
    "commit back_up commit back_up prune commit restore_one commit",
    "back_up commit offload pack restore_in_place undo back_up follow",
    "commit pack switch_over commit pack back_up follow",
    "follow commit back_up fail_over commit pack back_up follow",
    "copy_volume commit back_up roll_back restore_onto_primary back_up",
    "back_up change_source follow commit pack commit back_up follow",
    "restart commit mark replace_copies back_up follow",
)
#: A run ends with one of these. The copy has packed history, or an object that is garbage until an undo.
FINAL_EPISODES = (
    "commit commit pack delete undo import_overlapped",
    "delete undo commit import_overlapped",
    "commit commit back_up prune delete undo back_up restore_overlapped",
    "commit back_up commit commit pack delete undo back_up restore_overlapped",
)
STEPS = sorted({step for episode in EPISODES for step in episode.split()})
EPISODES_PER_RUN = 2
#: The chance that a step is left out, and the chance that a random step is inserted.
VARIATION = 0.12
MAX_RUN_SECONDS = 1000.0


def draw_steps(world: World) -> list[str]:
    rng, steps = world.random("steps"), []
    for step in " ".join(rng.choices(EPISODES, k=EPISODES_PER_RUN)).split():
        if rng.random() < VARIATION:
            steps.append(rng.choice(STEPS))
        if rng.random() >= VARIATION:
            steps.append(step)
    return steps + rng.choice(FINAL_EPISODES).split()


def run_one(seed: int, mutant: str = "", trace: Trace | None = None) -> Outcome:
    world = World(f"lifecycle {seed}", trace)
    with (
        BY_NAME[mutant]() if mutant else nullcontext(),
        # Send one transaction at a time, so that another step can come between any two.
        mock.patch("raftstorage.client.storage.commit.restore.WINDOW_TRANSACTIONS", 1),
    ):
        return run_operator(world, Steps, lambda steps: steps.run(draw_steps(world)))


def run_operator(
    world: World, build: Callable[[World, list[Site], Path, Counter[str]], Any], run: Callable[[Any], None]
) -> Outcome:
    """Call `run` in a simulated program, with the result of `build`, whose attribute `current` names its step."""
    counts, failure = Counter[str](), ""
    sites: list[Any] = []
    programs = Programs(world, sites)

    def call_admin(catalog: Catalog, method: str, request: Any, **_: object) -> Any:
        site: Site = next(each for each in sites if each.has(catalog._addresses[0]))
        return site.call_admin(method, request)

    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.enter_context(mock.patch.object(Catalog, "_call", call_admin))
        stack.enter_context(mock.patch("os.fsync", lambda descriptor: None))
        stack.enter_context(world.running())
        stack.enter_context(programs.in_simulation())
        # The warning about a backup set names the temporary directory, which would change the digest.
        stack.enter_context(mock.patch("raftstorage.client.backup.storage.log"))
        steps = build(world, sites, directory, counts)
        program = programs.start("operator", sites[0], lambda: run(steps))
        try:
            world.run(MAX_RUN_SECONDS, lambda: program.status is not None)
            if program.status != 0:
                failure = program.output[-1] if program.status else "the step never ends"
        except Violation as violation:
            failure = str(violation)
    return Outcome(failure and f"{steps.current}: {failure}", world.digest, counts)
