"""The campaign's scenarios with the addresses of Kubernetes: a Service, and a name that passes to a new pod."""

from __future__ import annotations

import signal
import sys
import time
from statistics import median

from tests.campaigns.hosts.lab import CLIENTS, FAULT_SECONDS, OPERATOR, PORT, READ_REPLICA, SERVICE, Outcome
from tests.campaigns.hosts.programs import METRICS_PORT
from tests.campaigns.hosts.scenarios import scenario

#: Of this many new clients, at most one may take longer than MAX_NEW_CLIENT_SECONDS to open and commit.
NEW_CLIENTS, MAX_NEW_CLIENT_SECONDS = 100, 1.5


@scenario(measures_pauses=True)
def new_client_behind_service(lab):
    """A follower's machine is dead, and a Service still sends it a third of the new clients' connections."""
    for client in CLIENTS:  # the campaign's other clients would compete for CPU time
        lab.signal(client, signal.SIGTERM)
    lab.hosts.balance(OPERATOR, SERVICE, lab.nodes)
    lab.hosts.drop(lab.followers[:1], (*lab.nodes, OPERATOR))
    seconds = lab.run_program("time_new_clients_at", f"{SERVICE}:{PORT}", NEW_CLIENTS)["seconds"]
    slow = sum(each > MAX_NEW_CLIENT_SECONDS * lab.time_scale for each in seconds)
    spread = f"median {median(seconds):.2f} s, longest {max(seconds):.2f} s, {slow} of {len(seconds)} too slow"
    lab.outcome.cells.append(Outcome(f"new client: {spread}", max(seconds)))
    lab.expect(slow <= 1, f"{slow} new clients took more than {MAX_NEW_CLIENT_SECONDS} s")


@scenario(measures_pauses=True)
def replaced_node_runs_on(lab):
    """A new node takes over a follower's name, and then leads. The old node keeps running, with its sessions."""
    old, host, new_id = lab.followers[0], READ_REPLICA, len(lab.nodes) + 1
    lab.hosts.swap_names(old, host)

    def has_replacement_taken_over():
        if not lab.is_running(host):  # it exits if the leader still takes the old node for the name's owner
            lab.hosts.spawn(
                host, host, sys.executable, "-m", "raftstorage.node", f"--dir={host}/data", f"--tls=certs/{old}",
                f"--join={lab.leader}:{PORT}", f"--advertise={old}:{PORT}", f"--listen=0.0.0.0:{PORT}",
                f"--metrics=0.0.0.0:{METRICS_PORT}",
            )  # fmt: skip
        is_voter = lab.read_metric(host, 'role{role="follower"}')
        return is_voter and not lab.run_command("transfer-leader", "--to", new_id)[0]

    lab.wait_until(has_replacement_taken_over, 60, "the replacement led")
    lab.expect(lab.is_running(old), "the old node has exited, so the scenario shows nothing")
    lab.watch(time.monotonic() - lab.fault_began + FAULT_SECONDS)
