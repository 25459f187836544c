"""Fails if an upgrade would lock out a caller, or leave a voter without a machine. It changes nothing."""

import argparse
import os
import socket
import sys
from collections import Counter
from pathlib import Path

from raftstorage.ops.admin.polling import StatusClient

QUERY_SECONDS = 10.0
HAS_CERTIFICATE = Path(os.environ.get("RAFTSTORAGE_TLS", ""), "tls.crt").exists()
SEPARATE = (
    'Separate the voters first (docs/operations/kubernetes-operations.md, "Keep voters on different machines")'
)


def refuse(reason):
    sys.exit(f"the upgrade was refused, and nothing was changed: {reason}")


def query(addresses, *, with_tls):
    """Return the status of each node that responds, by address."""
    with StatusClient(addresses, access=None if with_tls else False) as client:
        return {each.address: each.reply for each in client.query(QUERY_SECONDS) if each.reply}


def is_installed(service):
    """Argo CD also runs this check before the first install, when the release's Service does not exist."""
    try:
        socket.getaddrinfo(service.rpartition(":")[0], None)
    except socket.gaierror as error:
        return error.errno == socket.EAI_AGAIN
    return True


def check_plaintext(options, plain, silent):
    """Refuse to require the generated certificates while anyone may depend on plaintext or on another CA."""
    if not HAS_CERTIFICATE and (plain or is_installed(options.service)):
        refuse(f"the release has no generated certificates yet. {options.tls_steps}")
    for address, reply in plain.items():
        if not reply.HasField("plaintext"):
            refuse(f"{address} has no TLS yet. Wait until step 1 has restarted all pods. {options.tls_steps}")
        if callers := sorted({*reply.plaintext.clients, *reply.plaintext.nodes}):
            refuse(f"{', '.join(callers)} still connect to {address} without TLS. {options.tls_steps}")
    if silent and (plain or options.accepts_plaintext):
        refuse(f"{', '.join(silent)} did not respond, so plaintext clients cannot be ruled out. Repair that first")


def check_machines(options, replies, silent):
    """Refuse a rule under which a voter could not return to its machine, to which a local volume ties it."""
    voters = Counter(reply.installation.machine for reply in replies if reply.installation.machine)
    if not voters:
        return
    ((machine, count),) = voters.most_common(1)
    shared = f"{count} voters share the machine {machine}, and one of them could not start there again"
    if options.separate_machines and count > 1:
        refuse(f"{shared}. {SEPARATE}, or set separateMachines=false")
    # The scheduler has put this pod on a machine with the fewest voters. The silent voters may be there too.
    emptiest = options.emptiest_machine
    if emptiest and count > voters[emptiest] + len(silent) + 1:
        refuse(f"{shared}, because {emptiest} has fewer. {SEPARATE}, or set spreadVoters=false")


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--cluster", required=True)
    parser.add_argument("--service")
    parser.add_argument("--tls-steps")
    parser.add_argument("--accepts-plaintext", action="store_true")
    parser.add_argument("--separate-machines", action="store_true")
    parser.add_argument("--emptiest-machine")
    options = parser.parse_args()
    addresses = options.cluster.split(",")
    plain = query(addresses, with_tls=False)
    replies = plain
    if HAS_CERTIFICATE and len(plain) < len(addresses):
        replies = query(addresses, with_tls=True) | plain
    silent = [address for address in addresses if address not in replies]
    if options.tls_steps:
        check_plaintext(options, plain, silent)
    check_machines(options, replies.values(), silent)


main()
