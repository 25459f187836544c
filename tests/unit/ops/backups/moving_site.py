"""A primary site that can move to a new cluster, by a switchover or a forced failover, and its backup set."""

from contextlib import ExitStack, closing

import ZODB
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.ops.connect.clusters import open_cluster
from raftstorage.ops.sites.replicator import Replicator

from tests.support.in_process import SECONDS, start_nodes
from tests.support.ledger import run
from tests.unit.node.databases import write


class MovingSite(ExitStack):
    """`nodes` is the primary site. `standby` is its secondary site, from `replicate` until `promote`."""

    def __init__(self, directory):
        super().__init__()
        self.directory, self.backup, self._count = directory, directory / "backup", 0
        self.nodes, self.standby = self._start(), None

    def _start(self):
        self._count += 1
        return self.enter_context(start_nodes(self.directory / f"site-{self._count}", 1))

    @property
    def catalog(self):
        return Catalog(self.nodes.addresses, timeout=SECONDS)

    def list_ids(self):
        return {each.name: each.id for each in self.catalog.list().databases}

    def write(self, name, **values):
        """Change a database's root, and return the tid."""
        with closing(ZODB.DB(ClientStorage(f"{self.nodes.addresses}/{name}"))) as db:
            write(db, **values)
            return db.lastTransaction()

    def back_up(self, status=0):
        return run("backup", self.backup, "--cluster", self.nodes.addresses, "--all", status=status)

    def replicate(self):
        """Start a secondary site, and let it catch up once."""
        self.standby, names = self._start(), list(self.list_ids())
        if names[1:]:
            Catalog(self.standby.addresses).create(names[1:])
        for name in names:
            with (
                open_cluster(f"{self.nodes.addresses}/{name}", "test", SECONDS, read_only=False) as source,
                open_cluster(f"{self.standby.addresses}/{name}", "test", SECONDS, read_only=False) as target,
            ):
                replicator = Replicator(source, target, source.location)
                replicator.begin()
                replicator.catch_up(refresh=True)

    def promote(self, *, force=False):
        """Make the secondary site the primary site. With `force`, the old primary site is lost first."""
        if force:
            self.nodes.stop(1)
        options = ["--force", "--gone", "--timeout", "2"] if force else []
        run("promote", "--all", "--cluster", self.standby.addresses, *options)
        self.nodes, self.standby = self.standby, None
