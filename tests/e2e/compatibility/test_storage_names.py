"""`storage main`, which the last release ignored, works throughout a rolling upgrade and afterwards."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import ZODB.config
from raftstorage.client import ClientStorage, NoSuchDatabase
from raftstorage.client.cluster.catalog import Catalog, CatalogRefused
from raftstorage.proto import DATABASES_LEVEL

from tests.campaigns.upgrades.processes import MixedCluster
from tests.support.membership import SECONDS
from tests.support.released import Release, software

CONFIGURATION = """\
%import raftstorage.client
<zodb>
  <raftstorage>
    server {}
    storage main
    consistency linearizable
  </raftstorage>
</zodb>
"""
#: Runs under the earlier release. For each line of input, it increments the counter and prints the new value.
OLD_CLIENT = """
import sys, ZODB.config
db = ZODB.config.databaseFromString(sys.argv[1])
for _ in sys.stdin:
    with db.transaction() as connection:
        count = connection.root()["count"] = connection.root().get("count", 0) + 1
    print(count, flush=True)
db.close()
"""


def increment(db: ZODB.DB) -> int:
    with db.transaction() as connection:
        count = connection.root()["count"] = connection.root().get("count", 0) + 1
    return count


@pytest.mark.thorough
def test_old_and_new_clients_keep_their_database(disk_directory: Path, wait_for: Callable[..., Any]) -> None:
    old = software("19415dc")
    with MixedCluster(old, directory=disk_directory / "cluster") as cluster:
        configuration, catalog = (
            CONFIGURATION.format(cluster.addresses),
            Catalog(cluster.addresses, False, SECONDS),
        )
        with (
            closing(ZODB.config.databaseFromString(configuration)) as db,
            subprocess.Popen(
                [old.python, "-c", OLD_CLIENT, configuration],
                env=os.environ | old.environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            ) as old_client,
        ):
            counts = []

            def both_commit() -> None:
                print(file=old_client.stdin, flush=True)
                counts.extend((int(old_client.stdout.readline()), increment(db)))

            both_commit()
            with pytest.raises(NoSuchDatabase, match="a release without named databases"):
                ClientStorage(f"{cluster.addresses}/main")
            for i in cluster.members:
                with pytest.raises(CatalogRefused, match="upgrade all nodes"):
                    catalog.create(["shop"])
                cluster.stop(i)
                cluster.releases[i] = Release("today")
                cluster.start(i)
                both_commit()
            wait_for(lambda: cluster.status(cluster.leader(SECONDS)).level >= DATABASES_LEVEL, "the feature level")
            both_commit()  # both clients are now connected to the leader
            with pytest.raises(CatalogRefused, match="rename 1 main"):
                catalog.create(["shop"])
            catalog.rename("1", "main")
            (warning,) = catalog.create(["shop"]).warnings
            assert "1 connected client cannot name a database" in warning
            cluster.kill(cluster.leader(SECONDS))
            both_commit()
        assert old_client.returncode == 0
        with closing(ZODB.config.databaseFromString(configuration)) as restarted:
            counts.append(increment(restarted))
    assert counts == list(range(1, 14))
