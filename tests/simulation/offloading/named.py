"""The named database of a run of blob offloading, which an operator creates and sometimes replaces."""

from __future__ import annotations

import random
from contextlib import suppress
from typing import Any

from raftstorage.node.raft.types import NotLeader
from raftstorage.proto import storage_pb2 as pb

from tests.simulation.node import SimNode
from tests.simulation.sites.site import Site

NAME = "shop"


class Replacement:
    """Creates a new database under NAME, and drops the database that has this name, if there is one."""

    def __init__(self, site: Site, rng: random.Random, old_id: bytes | None) -> None:
        self.id = rng.randbytes(16)
        self._site = site
        changes: list[dict[str, Any]] = [] if old_id is None else [{"drop": {"name": NAME, "id": old_id}}]
        changes.append({"create": {"names": [NAME], "ids": [self.id]}})
        self._commands = [pb.CatalogCommand(request_id=rng.randbytes(16), **change) for change in changes]

    def advance(self) -> bool:
        """Return True if the change has taken effect. Otherwise, propose it again with the same request ids."""
        nodes = [node for node in self._site.nodes.values() if node.up]
        if any(node.state.catalog.is_repeated(self._commands[-1].request_id) for node in nodes):
            return True
        for node in nodes:
            if node.loop is not None and node.driver.is_ready_leader:
                node.loop.call_soon(self._propose, node)
        return False

    def _propose(self, node: SimNode) -> None:
        with suppress(NotLeader):
            node.driver.propose_many([pb.Command(catalog=each).SerializeToString() for each in self._commands])
