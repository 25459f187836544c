"""Node configuration. It is validated before the node opens any file or port."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from raftstorage.node.datadir.identity import NodeIdentity, default_cluster_id, is_cluster_id
from raftstorage.node.raft.membership import INTEGER_LIMIT
from raftstorage.node.versions import VERSIONS, Versions
from raftstorage.proto import MAX_RECORD_BYTES_DEFAULT, MAX_TRANSACTION_BYTES_DEFAULT
from raftstorage.proto.stores.interface import StoreError
from raftstorage.proto.stores.locations import open_blob_store, parse_location
from raftstorage.proto.transport.dialing import is_unicast_ip
from raftstorage.proto.transport.tls import TlsFiles

MIB = 1 << 20
#: Upper bound for `max_record_bytes`. A record is sent to a client in one message, so it must stay below the
#: message size limit.
RECORD_BYTES_CEILING = 448 * MIB
#: Upper bound for `max_transaction_bytes`, set by the maximum number of parts in a transaction.
TRANSACTION_BYTES_CEILING = 16 << 30
#: Default size limits, far above what applications normally write.
DEFAULT_MAX_RECORD_BYTES, DEFAULT_MAX_TRANSACTION_BYTES = MAX_RECORD_BYTES_DEFAULT, MAX_TRANSACTION_BYTES_DEFAULT
LOG_FORMATS = ("json", "text")
LOG_LEVELS = ("debug", "info", "warning", "error")


class OptionError(ValueError):
    """A node option is invalid. The message is a single line meant for the operator."""


@dataclass(frozen=True, slots=True)
class NodeOptions:
    """Configuration of a `raftstorage.node.Node`.

    Args:
        node_id: This node's id. Use 0 with `join`, because the cluster then assigns the id.
        directory: The data directory.
        members: The initial members of a new cluster, as node id -> host:port. They are stored in the data
            directory, and not needed on later starts.
        listen: The host:port of the gRPC server. Port 0 picks a free port. Defaults to the advertised address.
        cluster_id: 32 hexadecimal digits. By default the id is derived from `members`.
        metrics: The host:port of the metrics endpoint and web console. Empty disables both.
        tick_ms: Length of a Raft tick. The leader sends one heartbeat per tick.
        election_ticks: Minimum election timeout, in ticks.
        max_record_bytes: Maximum size of one object record.
        max_transaction_bytes: Maximum size of one transaction.
        lease_ms: How long a transaction may lock its objects between vote and finish.
        max_reservation_ms: The longest time for which a retry may reserve its objects. 0 disables reservations.
        log_format: "json" or "text".
        log_level: "debug", "info", "warning" or "error".
        join: Addresses (host:port) of members of a running cluster that an empty node should join.
        learner: With `join`, stay a non-voting learner.
        standby: Make an empty node wait until an operator adds it to a cluster.
        alone: Make an empty node a new single-node cluster.
        advertise: The host:port that nodes and clients connect to. Defaults to this node's address in `members`,
            or else to `listen`.
        advertise_ip: This node's IP address. Nodes and clients try it if the advertised name does not connect.
        blob_store: The directory or bucket URL from which offloaded blobs are read.
        log_keep_bytes: How much log is retained so that members can catch up after downtime.
        log_keep_seconds: Maximum age of that retained log.
        snapshot_bytes_per_second: Rate limit for sending snapshots.
        disk_reserve_bytes: A leader rejects new writes when less disk space is free. 0 selects
            `disk_space.default_reserve`.
        join_seconds: How long to keep trying to join. With `rejoin` there is no limit.
        rejoin: An empty node bootstraps only if all `others` report that they are empty, and joins as a new member
            if a cluster exists. The directory of a removed node is rejected. This is for supervisors such as
            Kubernetes, which cannot inspect the cluster before they start a node.
        max_blob_bytes: Maximum size of one blob. 0 means limited only by disk space.
        cache_bytes: Size of the database read cache.
        ask: With `rejoin`, addresses (host:port) of more nodes to check for existing data.
        tls: A directory with tls.crt, tls.key and ca.crt. None disables TLS.
        tokens: The file of client access tokens. Requires `tls`.
        insecure: Allow plaintext connections from other machines. With `tls`, both share one port.
        health: The host:port of a separate plaintext health service, for probes that do not support TLS.
        metrics_tls: Serve the metrics endpoint and web console over TLS too.
        zone: The zone that this node runs in. Clients prefer to read from their own zone.
        read_weight: This node's relative share of reads. With 0 it serves reads only if no other node can.
        relay: Relay the connections of clients and commands to members that they cannot reach.
        pack_wait_seconds: How long a pack waits for a subscriber (a backup or secondary site) that makes no
            progress. 0 disables waiting.
        await_restore: A cluster without data refuses clients until its initial restore is complete.
        without_backup: The cluster is meant to have no backup, so the metrics do not report a missing backup.

    Raises:
        OptionError: A value is invalid, or two options conflict.
    """

    node_id: int
    directory: Path
    members: Mapping[int, str] = field(default_factory=dict)
    listen: str = ""
    cluster_id: str = ""
    metrics: str = ""
    tick_ms: int = 50
    election_ticks: int = 10
    max_record_bytes: int = DEFAULT_MAX_RECORD_BYTES
    max_transaction_bytes: int = DEFAULT_MAX_TRANSACTION_BYTES
    lease_ms: int = 30_000
    log_format: str = "text"
    log_level: str = "info"
    join: Sequence[str] = ()
    learner: bool = False
    standby: bool = False
    alone: bool = False
    advertise: str = ""
    log_keep_bytes: int = 256 * MIB
    log_keep_seconds: int = 86_400
    snapshot_bytes_per_second: int = 64 * MIB
    disk_reserve_bytes: int = 0
    join_seconds: float = 60.0
    rejoin: bool = False
    max_blob_bytes: int = 0
    cache_bytes: int = 64 * MIB
    ask: Sequence[str] = ()
    tls: Path | TlsFiles | None = None
    tokens: Path | None = None
    insecure: bool = False
    health: str = ""
    metrics_tls: bool = False
    zone: str = ""
    read_weight: int = 100
    pack_wait_seconds: int = 7 * 86_400
    advertise_ip: str = ""
    blob_store: str = ""
    max_reservation_ms: int = 10_000
    relay: bool = True
    await_restore: bool = False
    without_backup: bool = False

    def __post_init__(self) -> None:
        _require_range("--id", self.node_id, 0, INTEGER_LIMIT - 1)
        if self.members and self.node_id not in self.members:
            raise OptionError(f"node {self.node_id} is not among the members {sorted(self.members)}")
        if self.members and self.join:
            raise OptionError(
                "--member bootstraps a new cluster and --join joins an existing one: use only one of them"
            )
        if self.standby and (self.members or self.join):
            raise OptionError("--standby cannot be combined with --member or --join")
        if self.alone and (self.members or self.join or self.standby):
            raise OptionError("--alone cannot be combined with --member, --join or --standby")
        host = split_address(self.advertised)[0] if self.advertised else ""
        # only compared, not bound
        if host in ("0.0.0.0", "::"):  # noqa: S104
            raise OptionError(
                f"other nodes cannot connect to the wildcard address {self.advertised}: set --advertise"
            )
        if self.alone and self.advertised and split_address(self.advertised)[1] == 0:
            raise OptionError("port 0 cannot be dialled: set a fixed port with --listen or --advertise")
        if self.rejoin and not (self.members or self.join):
            raise OptionError("--rejoin requires --member or --join")
        if self.learner and not self.join:
            raise OptionError("--learner requires --join")
        if self.ask and not self.rejoin:
            raise OptionError("--ask requires --rejoin")
        for option, addresses_given in (("--join", self.join), ("--ask", self.ask)):
            for address in addresses_given:
                if split_address(address)[1] == 0:
                    raise OptionError(f"{option} {address}: port 0 cannot be dialled")
        addresses: set[str] = set()
        for node, address in self.members.items():
            _require_range("--member's id", node, 1, INTEGER_LIMIT - 1)
            if split_address(address)[1] == 0:
                raise OptionError(f"--member {node}={address}: port 0 cannot be dialled")
            if address in addresses:
                raise OptionError(f"--member {node}={address}: two members have the same address")
            addresses.add(address)
        if self.listen:
            split_address(self.listen)
        if self.advertise and split_address(self.advertise)[1] == 0:
            raise OptionError(f"--advertise {self.advertise}: port 0 cannot be dialled")
        _check_blob_store("--blob-store", self.blob_store)
        if self.advertise_ip and not is_unicast_ip(self.advertise_ip):
            raise OptionError(f"--advertise-ip {self.advertise_ip!r} is not the IP address of a host")
        if not (self.members or self.listen or self.advertise):
            raise OptionError("there is no address to listen on: set --member or --listen")
        for served in filter(None, (self.metrics, self.health)):
            split_address(served)
        if self.tls is None and self.tokens is not None:
            raise OptionError("--tokens requires --tls, because tokens are only sent over TLS")
        if self.metrics_tls and (self.tls is None or not self.metrics):
            raise OptionError("--metrics-tls requires --tls and --metrics")
        if self.cluster_id and not is_cluster_id(self.cluster_id):
            raise OptionError(f"--cluster-id {self.cluster_id!r} is not 32 lower-case hexadecimal digits")
        _require_range("--tick-ms", self.tick_ms, 1, 10_000)
        _require_range("--election-ticks", self.election_ticks, 3, 1000)
        _require_range("--read-weight", self.read_weight, 0, 1000)
        _require_range("--max-record-bytes", self.max_record_bytes, 1, RECORD_BYTES_CEILING)
        _require_range("--max-transaction-bytes", self.max_transaction_bytes, 1, TRANSACTION_BYTES_CEILING)
        _require_range("--max-blob-bytes", self.max_blob_bytes, 0, (1 << 63) - 1)
        _require_range("--lease-ms", self.lease_ms, 1, 86_400_000)
        _require_range("--max-reservation-ms", self.max_reservation_ms, 0, 600_000)
        _require_range("--log-keep-bytes", self.log_keep_bytes, 0, 1 << 62)
        _require_range("--log-keep-seconds", self.log_keep_seconds, 1, 1 << 40)
        _require_range("--pack-wait-seconds", self.pack_wait_seconds, 0, 1 << 40)
        _require_range("--cache-bytes", self.cache_bytes, MIB, 1 << 50)
        _require_range("--snapshot-bytes-per-second", self.snapshot_bytes_per_second, 1 << 16, 1 << 40)
        _require_range("--disk-reserve-bytes", self.disk_reserve_bytes, 0, (1 << 63) - 1)
        if not 0 < self.join_seconds <= 86_400:
            raise OptionError(f"--join-seconds {self.join_seconds:g} is not between 0 and 86400")
        if self.log_format not in LOG_FORMATS:
            raise OptionError(f"--log-format {self.log_format!r} is not one of {', '.join(LOG_FORMATS)}")
        if self.log_level not in LOG_LEVELS:
            raise OptionError(f"--log-level {self.log_level!r} is not one of {', '.join(LOG_LEVELS)}")

    @property
    def others(self) -> tuple[str, ...]:
        """The addresses of the other nodes to contact: `join` or else the other initial members, followed by
        `ask`.
        """
        founders = tuple(self.members[each] for each in self.members if each != self.node_id)
        return (tuple(self.join) or founders) + tuple(self.ask)

    @property
    def listen_address(self) -> str:
        """The host:port that the gRPC server binds."""
        return self.listen or self.advertised

    @property
    def advertised(self) -> str:
        """The host:port that nodes and clients connect to. The port is 0 if `listen` picks a free port."""
        return self.advertise or self.members.get(self.node_id, "") or self.listen

    def identity(self) -> NodeIdentity:
        """Return the identity that these options specify. Empty fields are later read from the data directory."""
        members = dict(sorted(self.members.items()))
        derived = default_cluster_id(members) if members else ""
        return NodeIdentity(self.cluster_id or derived, self.node_id, members)


def check_limits(limits: Mapping[str, int | str]) -> None:
    """Raise OptionError if `max_record_bytes`, `max_transaction_bytes` or `blob_store` in `limits` is invalid."""
    for name, size in limits.items():
        if isinstance(size, str):
            _check_blob_store(name, size)
            continue
        _require_range(
            name, size, 1, RECORD_BYTES_CEILING if name == "max_record_bytes" else TRANSACTION_BYTES_CEILING
        )


def split_address(address: str) -> tuple[str, int]:
    """Split "host:port" or "[v6]:port" into host and port. Raises OptionError for any other format."""
    host, colon, port = address.rpartition(":")
    if not colon or not host or not (port.isascii() and port.isdigit()) or int(port) > 65535:
        raise OptionError(f"{address!r} is not HOST:PORT")
    if ":" in host and not (host.startswith("[") and host.endswith("]")):
        raise OptionError(f"{address!r} is not HOST:PORT; put an IPv6 address in brackets")
    return host.strip("[]"), int(port)


def split_addresses(items: Sequence[str]) -> tuple[str, ...]:
    """Split comma-separated address lists into single addresses. `NodeOptions` validates the addresses."""
    return tuple(address.strip() for item in items for address in item.strip(", ").split(","))


def parse_members(items: Sequence[str]) -> dict[int, str]:
    """Parse "ID=HOST:PORT" items into a mapping of node id to address. Raises OptionError if an item is
    invalid.
    """
    members: dict[int, str] = {}
    for item in items:
        node, equals, address = item.partition("=")
        if not equals or not (node.isascii() and node.isdigit()):
            raise OptionError(f"--member {item!r} is not ID=HOST:PORT")
        split_address(address)
        if int(node) in members:
            raise OptionError(f"--member {item!r}: node {int(node)} is given twice")
        members[int(node)] = address
    return members


def parse_versions(text: str) -> Versions:
    """Parse `--pretend-versions`, which is "MIN:MAX:LEVEL" or "MIN:MAX:LEVEL:OLDEST".

    MIN and MAX are the protocol versions to report. LEVEL and OLDEST are the highest and lowest feature level. An
    empty string returns the real versions. Raises OptionError if the text is invalid.
    """
    if not text:
        return VERSIONS
    numbers = text.split(":")
    if len(numbers) not in (3, 4) or not all(each.isascii() and each.isdigit() for each in numbers):
        raise OptionError(f"--pretend-versions {text!r} is not MIN:MAX:LEVEL")
    oldest, newest, level, oldest_level = map(int, [*numbers, "0"][:4])
    if not 1 <= oldest <= newest < 1 << 32 or not oldest_level <= level < 1 << 32:
        raise OptionError(f"--pretend-versions {text!r}: the versions are out of range or in the wrong order")
    return Versions((oldest, newest), level, oldest_level, f"{VERSIONS.software}, pretending {text}")


def _check_blob_store(name: str, location: str) -> None:
    """Raise OptionError if a bucket's URL or settings are invalid. The store itself need not be reachable."""
    try:
        if isinstance(parse_location(location), str):
            open_blob_store(location)
    except StoreError as error:
        raise OptionError(f"{name}: {error}") from error


def _require_range(name: str, value: int, low: int, high: int) -> None:
    if not low <= value <= high:
        raise OptionError(f"{name} {value} is not between {low} and {high}")
