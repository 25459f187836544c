"""An old site loses its three machines while its secondary is 1% behind, and recovers by the steps for systemd."""

from __future__ import annotations

import hashlib
import random
import time
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import ZODB
from BTrees.OOBTree import OOBTree
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.ops.commands.import_export import EXIT_INCOMPLETE
from ZODB.blob import Blob

from tests.bench.old_site_source import Totals, prepare_site
from tests.campaigns.systemd import procedures
from tests.campaigns.systemd.local import LocalMachines, ZodbSite
from tests.campaigns.systemd.machines import NODES, require
from tests.campaigns.systemd.manual import OPERATING_PLONE, OPERATIONS
from tests.support.manual import read_blocks

MACHINES = range(1, 7)
SECTION = "operations/disaster-recovery.md", "Recover a large site quickly"
OBJECTS_PER_BLOB = 20


class Times(NamedTuple):
    """Durations in seconds. `first_commit` includes the start of the secondary, which was stopped to lag."""

    restore: float
    first_commit: float
    three_voters: float


def recover(machines: LocalMachines, objects: int, node_options: str = "") -> Times:
    set_up, promote, new_addresses, add_nodes, *_ = read_blocks(*SECTION)
    save, restore, *_ = read_blocks(OPERATIONS, "Restore the cluster")
    site = ZodbSite(machines)
    totals = _deploy_old_site(site, machines, objects, node_options)
    machines.run_as_admin(set_up)
    machines.run_as_admin("ssh root@node-4 systemctl stop raftstorage@4")
    _add_one_percent(machines, totals)
    site.start(procedures.read_variables())
    site.upload()
    site.stop()
    expected = _hash_transactions(machines)
    machines.run_as_admin(save)
    machines.replace_nodes(*NODES)

    begun = time.monotonic()
    machines.run_as_admin(restore)
    restored = time.monotonic()
    machines.run_as_admin("ssh root@node-4 systemctl restart raftstorage@4")
    output = machines.run(f"cd secondary\n{promote}")
    site.start(procedures.read_variables() + new_addresses)
    site.upload()
    committed = time.monotonic()
    require("warning" not in output, f"the promotion has warned: {output}")
    machines.run("cp --remove-destination admin.sh secondary/")
    machines.save("admin.sh", "cd secondary && . ./admin.sh\n")
    with site.editing():
        machines.run_as_admin(add_nodes)
        times = Times(restored - begun, committed - restored, time.monotonic() - committed)

    procedures.require_three_voters(machines)
    require(_hash_transactions(machines)[: len(expected)] == expected, "a backed-up commit is missing or differs")
    print(f"  all {len(expected):,} backed-up transactions are intact")
    site.put("last", b"The old backup must receive this upload.")
    query = (
        """raftstorage shell "backup:$(backup_location)?storage=shop" -c 'print("last" in root["Application"])'"""
    )
    machines.wait_for(lambda: machines.run_as_admin(query).endswith("True"), "the old backup to continue")
    return times


def _deploy_old_site(site: ZodbSite, machines: LocalMachines, objects: int, node_options: str) -> Totals:
    totals = prepare_site(machines.directory / "old", objects, objects // OBJECTS_PER_BLOB)
    print(f"  {totals}", flush=True)
    procedures.deploy(machines, with_upkeep=False)
    procedures.create_database(site)
    command = "raftstorage import old/Data.fs --blob-dir old/blobs --cluster $nodes/shop"
    machines.run_as_admin(f"{command} || [ $? = {EXIT_INCOMPLETE} ]")  # the old site has lost some blobs
    options = procedures.choose_backup(
        machines, read_blocks(OPERATING_PLONE, "Back up and pack", "toml")[0] + node_options
    )
    machines.save("node.toml", (machines.directory / "node.toml").read_text() + options)
    # A daily pack during the run would change the history that is compared.
    procedures.set_option(machines, "upkeep-time", time.strftime('"%H:%M"', time.gmtime(time.time() - 3600)))
    machines.run_as_admin("for n in 1 2 3; do copy_files $n && start_node $n; done; wait_until_healthy")
    return totals


def _open_storage(machines: LocalMachines) -> ClientStorage:
    location, tls = machines.run_as_admin("echo $nodes/shop $RAFTSTORAGE_TLS").split()
    return ClientStorage(location, tls=tls, blob_dir=machines.directory / "blobs", consistency="linearizable")


def _add_one_percent(machines: LocalMachines, totals: Totals) -> None:
    """Commit at least a hundredth of the site's transactions, records and blobs, in their average sizes."""
    randbytes = random.Random(0).randbytes
    with closing(ZODB.DB(_open_storage(machines))) as db:
        with db.transaction() as connection:
            connection.root().update(Application=OOBTree(), recent=OOBTree())
        for number in range(totals.transactions // 100 + 1):
            items = [
                PersistentMapping(text=randbytes(totals.data_bytes // totals.records))
                for _ in range(totals.records // totals.transactions)
            ]
            if number <= totals.blobs // 100:
                items.append(Blob(randbytes(totals.blob_bytes // totals.blobs)))
            with db.transaction() as connection:
                connection.root()["recent"][number] = items


def _hash_transactions(machines: LocalMachines) -> list[tuple[bytes, bytes]]:
    """Return each transaction's tid, and a hash of its records and of its blobs' contents."""
    hashes = []
    with closing(_open_storage(machines)) as storage:
        for transaction in storage.iterator():
            digest = hashlib.sha256()
            for record in sorted(transaction, key=lambda each: each.oid):
                digest.update(record.oid + record.data)
                if record.blob is not None:
                    path = Path(storage.loadBlob(record.oid, record.tid))
                    digest.update(path.read_bytes())
                    path.unlink()
            hashes.append((transaction.tid, digest.digest()))
    return hashes
