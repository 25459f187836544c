"""The campaign's scenarios in which large writes meet slow links between the nodes.

Load must cause no election, but a leader whose own link only trickles must be replaced. Each load runs to its end,
beside the small transactions of the campaign's clients.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager

from tests.campaigns.hosts import history
from tests.campaigns.hosts.lab import CLIENTS, MAX_PAUSE_SECONDS, OPERATOR, READ_REPLICA, Lab, Outcome
from tests.campaigns.hosts.scenarios import scenario, wait_until_caught_up

#: How long a new client may take to connect and to commit its first transaction.
MAX_FIRST_TRANSACTION_SECONDS = 5.0


@contextmanager
def limit_links(lab: Lab, name: str, mbit: int) -> Iterator[None]:
    """Limit what each node receives from the others, and add a row for the block to the scenario's outcome."""
    nodes = (*lab.nodes, READ_REPLICA)
    for node in nodes:
        lab.hosts.limit(node, nodes, mbit)
    began, term = time.monotonic(), lab.read_term()
    yield
    ended, new_terms = time.monotonic(), lab.read_term() - term
    lab.hosts.heal()
    events = history.read_events(lab.directory)
    row = Outcome(f"{name} at {mbit} Mbit/s", history.measure_pause(events, "write", CLIENTS, began, ended))
    if new_terms:
        row.shortfalls.append(f"{new_terms} new terms")
    if errors := [each["error"] for each in events if "error" in each and each["end"] > began]:
        row.shortfalls.append(f"{len(errors)} small transactions failed, the first with {errors[0]}")
    lab.outcome.cells.append(row)
    lab.log(f"{row} after {ended - began:.1f} s")
    # A client may repeat a transaction after conflicts, so only the time in which none commits is limited.
    ends = sorted(e["end"] for c in CLIENTS for e in history.select(events, "write", c, began, ended))
    pause = max(later - earlier for earlier, later in zip([began, *ends], [*ends, ended], strict=True))
    lab.expect(pause <= MAX_PAUSE_SECONDS * lab.time_scale, f"{name}: writes paused for {pause:.1f} s")


@scenario(measures_pauses=True)
def narrow_loads(lab):
    """Large blobs, records and transactions are committed over links of 10 Mbit/s, and one record over 100."""
    for load in ("photo", "photos", "small-blobs", "record-2MB", "transaction-10MB", "transaction-50MB"):
        with limit_links(lab, load, 10):
            lab.run_program("commit_load", load)
    with limit_links(lab, "record-20MB", 100):
        lab.run_program("commit_load", "record-20MB")


@scenario(measures_pauses=True)
def narrow_copies(lab):
    """A follower catches up, a node joins, and a backup and an import run, over links of 10 Mbit/s."""
    follower = lab.followers[0]
    lab.signal(follower, signal.SIGKILL)
    lab.run_program("commit_large", "blob", 10)
    for name, node in (("catch-up", follower), ("new node", READ_REPLICA)):
        with limit_links(lab, name, 10):
            lab.start_node(node)
            wait_until_caught_up(lab, node, 60)
    with limit_links(lab, "backup", 10):
        status, output = lab.run_command("backup", "backup", host=follower)
        lab.expect(not status, f"the backup failed: {output}")
    lab.run_program("create_file_storage", "Data.fs", 12)
    lab.run_command("database", "create", "imported")
    with limit_links(lab, "import", 10):
        status, output = lab.run_command("import", "Data.fs", "--cluster", f"{lab.addresses}/imported")
        lab.expect(not status, f"the import failed: {output}")


@scenario(measures_pauses=True)
def narrow_new_client(lab):
    """New clients run their first transaction while a transaction of 50 MB crosses links of 20 Mbit/s."""
    with limit_links(lab, "transaction-50MB", 20):
        seconds = lab.run_program("time_new_clients", "transaction-50MB")["seconds"]
    lab.outcome.cells.append(Outcome(f"slowest first transaction of {len(seconds)} new clients", max(seconds)))
    is_met = max(seconds) <= MAX_FIRST_TRANSACTION_SECONDS * lab.time_scale
    lab.expect(is_met, f"a first transaction took {max(seconds):.1f} s")


def commit_through_trickling_leader(lab: Lab, load: str, mbit: int) -> None:
    for host in (*lab.followers, *CLIENTS):
        lab.hosts.limit(host, [lab.leader], mbit)
    lab.start_program("load", OPERATOR, "commit_load", load)
    status = lab.hosts.processes["load"].wait(120)
    lab.expect(not status, f"the load failed: {lab.hosts.read_log('load')[-500:]}")
    lab.expect(lab.find_leader() != lab.leader, "the leader was not replaced")
    lab.watch(time.monotonic() + 1 - lab.fault_began)


@scenario(measures_pauses=True)
def trickling_leader(lab):
    """The leader sends only 1 Mbit/s to each host, and one message has 2 MB."""
    commit_through_trickling_leader(lab, "record-2MB", 1)


@scenario(measures_pauses=True)
def trickling_leader_queue(lab):
    """The leader sends only 2 Mbit/s to each host. No message is very large, but their queue is long."""
    commit_through_trickling_leader(lab, "small-blobs", 2)
