"""A simulated administrator, who sets up replication and promotes sites with the production commands."""

from __future__ import annotations

import inspect
import itertools
import re
from functools import partial

from raftstorage.ops.commands.sites import follow, promote
from raftstorage.ops.sites import promote as promote_module  # noqa: F401 - commands import it late, and it has to be simulated
from raftstorage.proto.tids import Z64

from tests.simulation.sites.oracle import Oracle
from tests.simulation.sites.programs import Program, Programs
from tests.simulation.sites.site import Site
from tests.simulation.world import Violation


class Administrator:
    def __init__(self, programs: Programs, past: Oracle) -> None:
        self._programs = programs
        self._world = programs.world
        self._past = past
        self._rng = self._world.random("administrator")
        self.followers: dict[str, Program] = {}
        self._stopped: set[str] = set()  # followers that are not restarted
        self._numbers = itertools.count()
        self.promoters: list[Program] = []

    def follow(self, site: Site, target: Site) -> None:
        """Start one or two standalone followers, or one per node. They are restarted forever, as with `serve
        --follow`.
        """
        if any(each.home is target for each in self.followers.values()):
            return
        local_nodes = self._rng.choice(([""], ["", ""], list(target.founders.values())))
        for number, local_node in enumerate(local_nodes):
            self._keep_running(f"follow-{target.name}{number}", site.addresses, target, local_node)

    def add_follower(self, source: str, target: Site, *, stop_others: bool) -> None:
        """Start replicating from `source`. Without `stop_others`, earlier followers keep running."""
        for name in [name for name, each in self.followers.items() if stop_others and each.home is target]:
            self.followers.pop(name).end()
            self._stopped.add(name)
        self._keep_running(f"follow-{target.name}{next(self._numbers)}", source, target, "")

    def _keep_running(self, name: str, source: str, target: Site, local_node: str) -> None:
        if name in self._stopped:
            return
        if name not in self.followers or self.followers[name].status is not None:
            timeout = self._rng.choice((1.0, 5.0))
            command = partial(
                inspect.unwrap(follow), source, target.addresses, beside=local_node, wait_timeout=timeout
            )
            self.followers[name] = self._programs.start(name, target, command)
        self._world.after(
            self._rng.uniform(0.2, 3.0), partial(self._keep_running, name, source, target, local_node)
        )

    def promote(self, target: Site, *, force: bool = False, site: str = "") -> Program:
        name, timeout = f"promote-{target.name}{len(self.promoters)}", self._rng.choice((1.0, 3.0, 10.0))
        self._world.log(f"-- {name}{' --force' if force else ''}{site and f' --site {site}'}")
        if force:
            self._past.forced.add(target.name)

        def command() -> None:
            before = len(self._past.sites[target.name].promotions)
            inspect.unwrap(promote)(target.addresses, force, site=site, wait_timeout=timeout, without_backup=True)
            self._check(self._programs.current, before)

        self.promoters.append(self._programs.start(name, target, command))
        return self.promoters[-1]

    def _check(self, program: Program, before: int) -> None:
        """Check that a successful `promote` has printed the last transaction that the site had when it was
        promoted.
        """
        message = next(line for line in program.output if not line.startswith("warning: the backup may contain"))
        named = re.search(r"transaction (\w{16})", message)
        tid = Z64 if named is None else bytes.fromhex(named[1])
        promotion_tids = [each.tid for each in self._past.sites[program.home.name].promotions[before:]]
        if ("up to" in message or "is empty" in message) and tid not in promotion_tids:
            promoted_at = ", ".join(each.hex() for each in promotion_tids) or "nothing"
            raise Violation(f"{program.name} reports {tid.hex()}, but the site was promoted at {promoted_at}")
