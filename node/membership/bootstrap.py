"""Determines a starting node's identity: from its data directory, by bootstrapping a cluster, or by joining one.

Kubernetes starts a pod with an empty volume in the same way on first installation and after a disk was lost.
Bootstrapping in the second case would create an empty database next to the real one. With several members or
`--rejoin`, a node therefore bootstraps only if all other nodes report that they are empty too.

A missing response proves nothing, however long the node waits: DNS names may not resolve yet, the network may be
partitioned, and a node with data may be slow to start. A majority of empty nodes is not enough either, because two
new nodes may be up while the node with the data is down.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
import secrets
from collections.abc import Mapping
from dataclasses import replace
from enum import Enum
from typing import Protocol

from raftstorage.node.datadir.clone_detection import COPY_ADVICE, is_proven_copy
from raftstorage.node.datadir.identity import (
    DirectoryError,
    NodeDirectory,
    NodeIdentity,
    NodeMetadata,
    new_instance,
)
from raftstorage.node.membership.join import (
    PeriodicLog,
    backoff_delay,
    ensure_directory_id,
    find_leaders,
    find_members,
    identify_nodes,
    join,
    joining_service,
)
from raftstorage.node.options import NodeOptions
from raftstorage.node.rpc.tls import is_loopback
from raftstorage.node.versions import Versions
from raftstorage.node.wal import Wal

#: How long a starting node waits for an answer at its own address. A pod's name may still lead to its old IP
#: address, where nothing answers, so every restart can take this much longer.
TWIN_TIMEOUT_SECONDS = 1.0
FIRST_START_ADVICE = (
    ". Start the missing nodes. If this cluster has never had data, you can start without them: run this node "
    "once with --no-rejoin"
)


class PeerState(Enum):
    """The state of another node, as seen by an empty node. The values are used in log messages."""

    UNREACHABLE = "is unreachable"
    EMPTY = "is empty"
    IN_CLUSTER = "belongs to a cluster whose leader cannot be found"


class NodeIdState(Enum):
    """The state of this node's id, according to the leader of a running cluster.

    The values are used in log messages.
    """

    UNKNOWN = "no node knows of a leader"
    FREE = "this node's id has never been used"
    TAKEN = "this node's id was removed, or is used by another directory"


class BootstrapDecision(Enum):
    BOOTSTRAP = "found"
    JOIN = "join"
    WAIT = "wait"


def decide_bootstrap(states: Mapping[str, PeerState], id_state: NodeIdState) -> BootstrapDecision:
    """Decide whether an empty node bootstraps, joins or keeps waiting.

    `states` has the state of every other node, by address. `id_state` comes from the leader, if there is one.
    """
    if id_state is not NodeIdState.UNKNOWN:
        return BootstrapDecision.BOOTSTRAP if id_state is NodeIdState.FREE else BootstrapDecision.JOIN
    all_empty = all(each is PeerState.EMPTY for each in states.values())
    return BootstrapDecision.BOOTSTRAP if all_empty else BootstrapDecision.WAIT


class PeerProbe(Protocol):
    """The queries that an empty node sends to the other nodes."""

    #: By address, why a node was unreachable in the last call of `peer_states`.
    errors: dict[str, str]

    async def peer_states(self) -> Mapping[str, PeerState]:
        """Return the current state of every other node, by address."""

    async def node_id_state(self) -> NodeIdState:
        """Find a leader through the other nodes, and return the state of this node's id in its cluster."""


async def should_bootstrap(peers: PeerProbe) -> bool:
    """Return True if this node should bootstrap, or False if it should join.

    Polls the other nodes without a time limit until the result is certain, and logs which nodes it is waiting for.
    """
    remind = PeriodicLog()
    for attempt in itertools.count():
        states = await peers.peer_states()
        id_state = await peers.node_id_state() if PeerState.IN_CLUSTER in states.values() else NodeIdState.UNKNOWN
        decided = decide_bootstrap(states, id_state)
        if decided is not BootstrapDecision.WAIT:
            action = "bootstrapping" if decided is BootstrapDecision.BOOTSTRAP else "joining"
            log.info("%s the cluster: %s", action, id_state.value if states else "there are no other nodes")
            return decided is BootstrapDecision.BOOTSTRAP
        waiting = describe_peer_states(states, peers.errors)
        advice = "" if PeerState.IN_CLUSTER in states.values() else FIRST_START_ADVICE
        remind(f"this node is empty, and is waiting to learn whether a cluster exists: {waiting}{advice}")
        # Keep the backoff short, so that a first installation is not delayed.
        await asyncio.sleep(backoff_delay(min(attempt, 1)))
    raise AssertionError("unreachable: the retry loop never ends")


def describe_peer_states(states: Mapping[str, PeerState], errors: Mapping[str, str]) -> str:
    """Describe the nodes that are not known to be empty, for a log message."""
    return ", ".join(
        f"{address} {each.value}" + (f" ({errors[address]})" if address in errors else "")
        for address, each in states.items()
        if each is not PeerState.EMPTY
    )


log = logging.getLogger(__name__)


async def resolve_identity(directory: NodeDirectory, options: NodeOptions, versions: Versions) -> NodeIdentity:
    """Determine the node's identity, store it durably in `directory`, and return it.

    Raises:
        DirectoryError: The directory belongs to another node, or it is empty and no option says what to do.
        JoinError: No cluster admitted the node.
        PortInUse: The node cannot listen on its address.
    """
    found = directory.metadata
    if found is not None and found.identity.node_id:
        await _refuse_copy(directory, found.identity, options.advertised)
        await _check_join_targets(directory, found.identity, options)
        wanted = options.identity()
        # The member list may have been edited since the cluster id was derived from it: see `check_member_list`.
        # Only a directory of format 1 needs the original list, because it has not stored its members.
        if found.identity.instance:
            wanted = replace(wanted, cluster_id=options.cluster_id)
        if _is_rejoining(options) and _may_have_other_id(found.identity, options):
            wanted = replace(wanted, node_id=0)
        identity = directory.claim(wanted)
        if not _is_rejoining(options) or await _is_still_member(directory, found.identity, options):
            return identity
        log.warning(
            "node %d has an empty log and was removed from the cluster or replaced; joining as a new member",
            found.identity.node_id,
        )
        directory.write(NodeMetadata(NodeIdentity("", 0, {}, new_instance())))
        return await _join_cluster(directory, options, versions)
    if _is_rejoining(options) and options.members and (found is not None or not await _should_bootstrap(options)):
        return await _join_cluster(directory, options, versions)
    if options.members:
        if found is not None:
            raise DirectoryError(
                f"cannot bootstrap a cluster in {directory.path}: it has already started to join one. "
                "Use an empty directory"
            )
        return directory.claim(options.identity())
    if options.alone and found is None:
        return directory.claim(NodeIdentity(secrets.token_hex(16), 1, {1: options.advertised}))
    if options.join or options.standby:
        return await _join_cluster(directory, options, versions)
    if found is not None:
        raise DirectoryError(
            f"{directory.path} started to join a cluster but was never admitted: pass --join again, or "
            "remove the directory"
        )
    raise DirectoryError(
        f"{directory.path} is empty: use --member or --alone to bootstrap a cluster, --join to join "
        "one, or --standby to wait to be added. If you expected data here, do not bootstrap: check the path and "
        "the mount, and if no node has the data any more, restore the backup (docs/operations/restore.md)"
    )


def _is_rejoining(options: NodeOptions) -> bool:
    """Return whether an empty node looks for an existing cluster, instead of assuming that all nodes are empty."""
    return options.may_rejoin and (options.rejoin or len(options.members) > 1)


def _may_have_other_id(identity: NodeIdentity, options: NodeOptions) -> bool:
    """Return whether a directory may run under another id than `--id`.

    A node that has joined got its id from the cluster. A restored database is always node 1, and `--rejoin` lets
    any machine found the cluster with it.
    """
    return not identity.members or (options.rejoin and len(identity.members) == 1)


async def check_member_list(options: NodeOptions, identity: NodeIdentity, members: Mapping[int, str]) -> None:
    """Compare `--member` with the stored addresses: the initial members, and the current `members`.

    Raises DirectoryError if they have no address in common, unless the cluster id proves that the directory is the
    intended one, or the directory is a restored or embedded database that may found the cluster.
    """
    # A node that has just joined may not have received any members yet.
    if not options.members or not members or options.identity().cluster_id == identity.cluster_id:
        return
    listed, stored = set(options.members.values()), ", ".join(sorted(members.values()))
    if listed.isdisjoint([*identity.members.values(), *members.values()]):
        if _is_restored(members):
            await _check_founder(options, identity)
            return
        raise DirectoryError(
            f"{options.directory} belongs to cluster {identity.cluster_id}, whose members ({stored}) share no "
            "address with --member. Check --dir and --member. If all nodes have moved, add "
            f"--cluster-id {identity.cluster_id}"
        )
    if listed != set(members.values()):
        log.warning(
            "--member differs from the stored members (%s). Editing it does not add or remove members: use "
            "`raftstorage member` for that",
            stored,
        )


def _is_restored(members: Mapping[int, str]) -> bool:
    """Return whether the directory has one member, which no other machine can have reached.

    An embedded node stores no address, and the temporary node of `restore --dir` stores a loopback address.
    """
    return len(members) == 1 and all(not address or is_loopback(address) for address in members.values())


async def _check_founder(options: NodeOptions, identity: NodeIdentity) -> None:
    """Wait until all other nodes are empty, and raise DirectoryError if they would not join this database.

    A restored or embedded node leads as soon as it starts. An unreachable node may have the old cluster's data or
    another restored copy, and the addresses in `--member` would then lead to two clusters.
    """
    problem = f"cannot start a cluster from the restored or embedded database in {options.directory}"
    if options.others and not _is_rejoining(options):
        raise DirectoryError(
            f"{problem}: the other nodes in --member would bootstrap an empty cluster. Remove --no-rejoin"
        )
    remind = PeriodicLog()
    for attempt in itertools.count():
        errors: dict[str, str] = {}
        nodes = await identify_nodes(options.others, errors)
        for address, node in nodes.items():
            if node.cluster_id:
                raise DirectoryError(
                    f"{problem}: {address} belongs to cluster {node.cluster_id}. Stop the other nodes, and keep "
                    "their directories. Then start them with empty directories"
                )
        unreachable = {each: PeerState.UNREACHABLE for each in options.others if each not in nodes}
        if not unreachable:
            return
        remind(
            "this node has a restored or embedded database, and is waiting for all other nodes to start with "
            f"empty directories: {describe_peer_states(unreachable, errors)}"
        )
        await asyncio.sleep(backoff_delay(min(attempt, 1)))


async def _refuse_copy(directory: NodeDirectory, identity: NodeIdentity, address: str) -> None:
    """Raise DirectoryError if a voter has refused this copy before, or if the node already runs at `address`.

    This process does not listen yet, so an answer comes from another copy. The node's jobs connect to `address`,
    and would act on that copy.
    """
    problem = f"{directory.path} is a copy of node {identity.node_id}"
    if is_proven_copy(directory.path):
        raise DirectoryError(f"{problem}, which was still running when this copy last started: {COPY_ADVICE}")
    if not identity.instance or address.endswith(":0"):
        return
    try:
        async with asyncio.timeout(TWIN_TIMEOUT_SECONDS):
            running = (await identify_nodes([address])).get(address)
    except TimeoutError:
        return
    if running is not None and running.instance == identity.instance:
        raise DirectoryError(
            f"{problem}, which is already running at {address}. Find out which of the two is the original, and "
            "keep both directories until then (docs/operations/clones.md)"
        )


async def _check_join_targets(directory: NodeDirectory, identity: NodeIdentity, options: NodeOptions) -> None:
    """Raise DirectoryError if a node listed in `--join` belongs to a different cluster than this directory.

    Unreachable nodes are ignored, because a restarting member does not need them.
    """
    for address, node in (await identify_nodes(options.join)).items():
        if node.cluster_id not in ("", identity.cluster_id):
            raise DirectoryError(
                f"{directory.path} belongs to cluster {identity.cluster_id}, but the --join address "
                f"{address} belongs to cluster {node.cluster_id}: use an empty directory to join that "
                "cluster, or omit --join"
            )


class _GrpcPeerProbe:
    """Implements `PeerProbe` over gRPC."""

    def __init__(self, options: NodeOptions) -> None:
        self._node_id = options.node_id
        self._own = options.advertised
        self._addresses = options.others
        self.errors: dict[str, str] = {}

    async def peer_states(self) -> dict[str, PeerState]:
        self.errors = {}
        nodes = await identify_nodes(self._addresses, self.errors)
        return dict.fromkeys(self._addresses, PeerState.UNREACHABLE) | {
            address: PeerState.EMPTY if node.empty else PeerState.IN_CLUSTER for address, node in nodes.items()
        }

    async def node_id_state(self) -> NodeIdState:
        members = await find_members(self._addresses)
        if not members:
            return NodeIdState.UNKNOWN
        mine = next((each for each in members if each.node_id == self._node_id), None)
        # If another member has this address, that member joined after an earlier loss of this node's disk.
        alone = all(each is mine or each.address != self._own for each in members)
        return NodeIdState.FREE if mine is not None and not mine.instance and alone else NodeIdState.TAKEN


async def _should_bootstrap(options: NodeOptions) -> bool:
    """Run `should_bootstrap` while answering the same query from the other nodes."""
    async with joining_service(new_instance(), options.listen_address):
        return await should_bootstrap(_GrpcPeerProbe(options))


async def _is_still_member(directory: NodeDirectory, identity: NodeIdentity, options: NodeOptions) -> bool:
    """Return whether an initial member may start under its original node id.

    Returns False if the node's log is empty and the cluster has removed the node or replaced its directory.

    A node with log entries always starts and finds out later, because only its log shows which leaders it can
    trust. The exception is a node bootstrapped as a single-node cluster, which would immediately become leader and
    accept commits. In that case this function raises DirectoryError.
    """
    leaders = await find_leaders(options.others, identity.cluster_id)
    mine = [each for leader in leaders[:1] for each in leader.members if each.node_id == identity.node_id]
    if not leaders or not identity.members or (mine and mine[0].instance in ("", identity.instance)):
        return True
    wal = Wal.open(directory.log, read_only=True)
    try:
        empty = wal.last_index() == 0
    finally:
        wal.close()
    if not empty and len(identity.members) == 1:
        raise DirectoryError(
            f"{directory.path} is not a member of the cluster led by {leaders[0].address}: it was "
            "removed, or became a separate database while the other nodes were unreachable. Join with "
            "an empty directory, and keep the old directory until you are sure that its data is not "
            "needed"
        )
    return not empty


async def _join_cluster(directory: NodeDirectory, options: NodeOptions, versions: Versions) -> NodeIdentity:
    """Join a cluster.

    The node's port is open meanwhile, so that the leader can check that the node is reachable.
    """
    instance = ensure_directory_id(directory).identity.instance
    async with joining_service(instance, options.listen_address) as (service, port):
        addresses, learner = options.others, options.learner
        if options.standby:
            log.info("waiting to be added to a cluster", extra={"address": options.advertised})
            addresses, learner = await service.invited
        own = options.advertised
        if own.endswith(":0"):
            own = f"{own.rpartition(':')[0]}:{port}"
        # With `--rejoin`, giving up would only cause a restart. Keep waiting instead, and keep answering other
        # nodes.
        timeout = math.inf if _is_rejoining(options) else options.join_seconds
        identity = await join(directory, addresses, own, vote=not learner, versions=versions, timeout=timeout)
        service.report_joined(identity.node_id)
        return identity
