"""The table of node options. Each field declares one option: its flag, default, limits and help.

`NodeOptions`, the command line, the TOML file, the variables and the reference all come from this table. It is in
`proto` because commands must work without the node's modules.
"""

# ruff: noqa: RUF009 - `_option` returns a dataclass field

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from raftstorage.proto import MAX_RECORD_BYTES_DEFAULT, MAX_TRANSACTION_BYTES_DEFAULT

if TYPE_CHECKING:
    from raftstorage.proto.transport.tls import TlsFiles

T = TypeVar("T")

MIB = 1 << 20
MAX_INT64 = (1 << 63) - 1
#: Upper bound for `max_record_bytes`. A record is sent to a client in one message, so it must stay below the
#: message size limit.
RECORD_BYTES_CEILING = 448 * MIB
#: Upper bound for `max_transaction_bytes`, set by the maximum number of parts in a transaction.
TRANSACTION_BYTES_CEILING = 16 << 30


class Group(Enum):
    """The sections of the help and the reference, in order. TESTS is in neither."""

    GENERAL = "General"
    CLUSTER = "Cluster"
    NETWORK = "Network"
    TLS = "TLS"
    LIMITS = "Limits"
    UPKEEP = "Upkeep"
    TUNING = "Tuning"
    PROGRAMS = "For programs"
    TESTS = "For tests"


class Flag(NamedTuple):
    """The declaration of one option.

    Attributes:
        metavar: The placeholder for the value, or "" for a switch. A PATH in a file is relative to that file.
        default: The field's default. It is a tuple if the flag may be repeated.
        name: The flag. It needs to be given only if it differs from the field's name.
        bounds: The lowest and the highest value of the field.
        choices: The permitted values.
        unit: The flag's value is multiplied by this number.
    """

    group: Group
    metavar: str
    default: Any
    help: str
    name: str = ""
    bounds: tuple[float, float] | None = None
    choices: tuple[str, ...] = ()
    unit: int = 1

    @property
    def is_repeatable(self) -> bool:
        return isinstance(self.default, tuple)

    @property
    def is_number(self) -> bool:
        return type(self.default) in (int, float)

    @property
    def default_text(self) -> str:
        """The default as a user would write it, or "" if the option is off by default."""
        if not (self.default and self.metavar):
            return ""
        units = {"SIZE": {"G": 1 << 30, "M": MIB}, "DURATION": {"d": 86_400, "s": 1}}.get(self.metavar, {})
        for suffix, size in units.items():
            if self.default % size == 0:
                return f"{self.default // size:g}{suffix}"
        return str(self.default if self.unit == 1 else self.default // self.unit)


def _option(group: Group, metavar: str, default: T, help_text: str, **details: Any) -> T:
    """Declare a dataclass field that is an option. See `Flag` for the arguments."""
    return field(default=default, metadata={"flag": Flag(group, metavar, default, help_text, **details)})


# fmt: off
# The order of the fields is the order of the positional arguments of `NodeOptions`. Add new fields at the end.
@dataclass(frozen=True, slots=True)
class NodeConfig:
    """The options of a node itself. `NodeOptions` adds their validation."""

    node_id: int
    directory: Path
    members: Mapping[int, str] = field(default_factory=dict)
    listen: str = _option(
        Group.NETWORK, "HOST:PORT", "",
        "Address to listen on. Defaults to this node's member address, or for `serve` to 127.0.0.1:7441.",
    )
    cluster_id: str = _option(
        Group.PROGRAMS, "ID", "",
        "Cluster id, 32 hexadecimal digits. By default it is derived from the initial members.",
    )
    metrics: str = _option(
        Group.NETWORK, "HOST:PORT", "", "Address of the metrics endpoint and web console. Disabled by default."
    )
    tick_ms: int = _option(
        Group.TUNING, "N", 50, "Raft tick in milliseconds. The leader sends one heartbeat per tick.",
        bounds=(1, 10_000),
    )
    election_ticks: int = _option(
        Group.TUNING, "N", 10, "Election timeout in ticks. It is randomised between this value and twice as much.",
        bounds=(3, 1000),
    )
    max_record_bytes: int = _option(
        Group.LIMITS, "SIZE", MAX_RECORD_BYTES_DEFAULT, "Maximum size of one object record.",
        bounds=(1, RECORD_BYTES_CEILING),
    )
    max_transaction_bytes: int = _option(
        Group.LIMITS, "SIZE", MAX_TRANSACTION_BYTES_DEFAULT, "Maximum size of one transaction.",
        bounds=(1, TRANSACTION_BYTES_CEILING),
    )
    lease_ms: int = _option(
        Group.TUNING, "N", 30_000,
        "How long a transaction may lock its objects between vote and finish, in milliseconds.",
        bounds=(1, 86_400_000),
    )
    log_format: str = _option(
        Group.GENERAL, "FORMAT", "text", "Log format: json or text.", choices=("json", "text")
    )
    log_level: str = _option(
        Group.GENERAL, "LEVEL", "info", "Log level: debug, info, warning or error.",
        choices=("debug", "info", "warning", "error"),
    )
    join: Sequence[str] = _option(
        Group.CLUSTER, "HOST:PORT,...", (), "With an empty --dir: join the cluster of these members. Repeatable."
    )
    learner: bool = _option(Group.CLUSTER, "", False, "With --join: stay a non-voting learner.")
    standby: bool = _option(
        Group.CLUSTER, "", False, "With an empty --dir: wait to be added by `raftstorage member add`."
    )
    alone: bool = _option(
        Group.PROGRAMS, "", False, "With an empty --dir: create a single-node cluster that other nodes can join."
    )
    advertise: str = _option(
        Group.NETWORK, "HOST:PORT", "",
        "Address that nodes and clients connect to. Defaults to the member or listen address.",
    )
    log_keep_bytes: int = _option(
        Group.TUNING, "N", 256 * MIB, "MiB of log to retain so that members can catch up after a long downtime.",
        name="--log-keep-mib", unit=MIB, bounds=(0, 1 << 62),
    )
    log_keep_seconds: int = _option(
        Group.TUNING, "DURATION", 86_400, "Maximum age of the log that is retained for lagging members.",
        bounds=(1, 1 << 40),
    )
    snapshot_bytes_per_second: int = _option(
        Group.TUNING, "N", 64 * MIB, "Rate limit for sending snapshots, in MiB per second.",
        name="--snapshot-mib-per-second", unit=MIB, bounds=(1 << 16, 1 << 40),
    )
    disk_reserve_bytes: int = _option(
        Group.LIMITS, "SIZE", 0,
        "Reject new writes below this much free disk space. The default is 2% of the disk, between 256 MiB and "
        "4 GiB, and at most 10%.",
        bounds=(0, MAX_INT64),
    )
    join_seconds: float = _option(
        Group.TUNING, "DURATION", 60.0, "With --join: how long to keep trying. With --rejoin there is no limit.",
        bounds=(0.001, 86_400),
    )
    # This is for supervisors such as Kubernetes, which cannot inspect the cluster before they start a node.
    rejoin: bool = _option(
        Group.CLUSTER, "", False,
        "With an empty --dir: bootstrap only if all other nodes are empty too, and otherwise join their cluster. "
        "This is the default with several --member.",
    )
    max_blob_bytes: int = _option(
        Group.LIMITS, "SIZE", 0, "Maximum size of one blob. By default, or with 0, only disk space limits it.",
        bounds=(0, MAX_INT64),
    )
    cache_bytes: int = _option(
        Group.LIMITS, "N", 64 * MIB, "Size of the database read cache, in MiB.",
        name="--cache-mib", unit=MIB, bounds=(MIB, 1 << 50),
    )
    ask: Sequence[str] = _option(
        Group.PROGRAMS, "HOST:PORT,...", (), "With --rejoin: more nodes to check for existing data. Repeatable."
    )
    tls: Path | TlsFiles | None = _option(
        Group.TLS, "PATH", None,
        "Directory with tls.crt, tls.key and ca.crt. Enables TLS and requires certificates from clients and "
        "nodes.",
    )
    tokens: Path | None = _option(
        Group.TLS, "PATH", None, "With --tls: file of access tokens for clients without a certificate."
    )
    insecure: bool = _option(
        Group.TLS, "", False,
        "Give full access to anyone who connects in plaintext. With --tls, accept both on the same port. With "
        "neither option, the node serves only its own account and root, on a loopback address.",
    )
    health: str = _option(
        Group.NETWORK, "HOST:PORT", "",
        "Address of a separate plaintext health service, for probes that do not support TLS.",
    )
    metrics_tls: bool = _option(Group.TLS, "", False, "Serve the metrics endpoint and web console over TLS.")
    zone: str = _option(
        Group.CLUSTER, "NAME", "", "Zone that this node runs in. Clients prefer to read from their own zone."
    )
    read_weight: int = _option(
        Group.CLUSTER, "N", 100,
        "This node's relative share of reads. With 0 it serves reads only if no other node can.",
        bounds=(0, 1000),
    )
    pack_wait_seconds: int = _option(
        Group.UPKEEP, "DURATION", 7 * 86_400,
        "How long a pack waits for a backup or secondary site that makes no progress. 0 disables waiting.",
        bounds=(0, 1 << 40),
    )
    advertise_ip: str = _option(
        Group.NETWORK, "IP", "",
        "This node's IP address, if it can change at a restart. Nodes and clients try it while DNS still returns "
        "the previous address for the advertised host name.",
    )
    blob_store: str = _option(
        Group.UPKEEP, "LOCATION", "",
        "Where offloaded blobs are read from: s3://BUCKET/PREFIX, gs://..., az://... or a shared directory. See "
        "`raftstorage blobs offload`.",
    )
    max_reservation_ms: int = _option(
        Group.TUNING, "N", 10_000,
        "The longest time for which the retry of a conflicting transaction may reserve its objects, in "
        "milliseconds. 0 disables reservations.",
        bounds=(0, 600_000),
    )
    relay: bool = _option(
        Group.NETWORK, "", True, "Do not relay clients and commands to members that they cannot reach directly.",
        name="--no-relay",
    )
    await_restore: bool = _option(
        Group.CLUSTER, "", False,
        "A cluster without data refuses clients until `raftstorage restore --initial` has completed. A cluster "
        "with other data reports the restore as refused, and starts no new recurring backup.",
    )
    without_backup: bool = _option(
        Group.UPKEEP, "", False, "The cluster is meant to have no backup, so no alert reports that."
    )
    separate_job: Sequence[str] = _option(
        Group.UPKEEP, "JOB", (),
        "A job that runs outside the nodes, so that `status` reports it if it does not work. Name a continuous "
        "job (backup, offload, follow), or a periodic job (pack, verify, backup-try) and the time after which it "
        "is overdue, as in pack=9d.",
    )
    helm_release: str = _option(
        Group.PROGRAMS, "NAMESPACE/NAME", "",
        "This node's Helm release, so that `status` gives advice for the chart.",
    )
    restore_source: str = _option(
        Group.PROGRAMS, "TEXT", "",
        "With --await-restore, the --source of the awaited restore, so that `status` reports the data of another.",
    )
    leader_zone: str = _option(
        Group.CLUSTER, "NAME", "",
        "Keep the leader in this --zone while a voter there is healthy. Give all voters the same value.",
    )
    machine: str = _option(
        Group.PROGRAMS, "NAME", "", "This node's machine, so that `status` reports voters that share one."
    )
    may_rejoin: bool = _option(
        Group.CLUSTER, "", True,
        "With an empty --dir: bootstrap without waiting for the other members, even with --rejoin. Use it only "
        "for the first start of a new cluster.",
        name="--no-rejoin",
    )


@dataclass(frozen=True)
class NodeFlags(NodeConfig):
    """The options of a node process: those of the node, of its upkeep jobs, and of the process itself."""

    # `apply_settings` replaces --config with flags before they are parsed.
    config: Path | None = _option(
        Group.GENERAL, "PATH", None,
        "TOML file with options, such as tick-ms = 50. Each option can also be set in a variable, such as "
        "RAFTSTORAGE_NODE_TICK_MS. A flag overrides a variable, which overrides the file.",
    )
    check: bool = _option(
        Group.GENERAL, "", False,
        "Validate the options, the TLS files and the token file, and exit without starting.",
    )
    offload_after: str = _option(
        Group.UPKEEP, "DAYS", "", "Continuously move blobs that are older than this, such as 1d, to --blob-store."
    )
    backup: str = _option(
        Group.UPKEEP, "LOCATION", "",
        "Continuously back up all databases to s3://BUCKET/PREFIX, gs://..., az://... or a shared directory.",
    )
    backup_keep: str = _option(
        Group.UPKEEP, "POLICY", "",
        "Prune the backup daily with this retention policy, such as 7d,4w,12m. By default everything is kept.",
    )
    backup_key_file: Path | None = _option(
        Group.UPKEEP, "PATH", None, "Key that encrypts --backup, and decrypts a backup that --follow reads."
    )
    backup_try_every: str = _option(
        Group.UPKEEP, "DAYS", "",
        "Interval between test restores of --backup. The default is 7d, and 0 means never.",
    )
    backup_image: bool = _option(
        Group.UPKEEP, "", False,
        "Let each test restore save its result in --backup as a base image, which makes a restore much faster. "
        "The image takes one to two times the space of the backup.",
    )
    pack_days: str = _option(
        Group.UPKEEP, "DAYS", "", "Pack all databases daily, and keep the history of this many days."
    )
    pack_collect: Sequence[str] = _option(
        Group.UPKEEP, "NAME", (),
        "If the cluster has several databases, --pack-days removes unreferenced objects only in these, or with * "
        "in all. Repeatable.",
    )
    verify_every: str = _option(
        Group.UPKEEP, "DAYS", "",
        "Interval between verifications of all nodes' data. The default is 7d with --backup, and otherwise 0, "
        "which means never.",
    )
    upkeep_time: str = _option(
        Group.UPKEEP, "HH:MM", "03:00", "Time of day, in UTC, for packs, prunes, verifications and test restores."
    )
    upkeep_memory_bytes: int = _option(
        Group.TUNING, "SIZE", 2 << 30, "On Linux, a job that uses more memory than this is killed and restarted."
    )
    follow: str = _option(
        Group.CLUSTER, "SITE", "",
        "Run as a read-only secondary site that replicates from this source: the nodes of another cluster "
        "(host:port,...) or backup:LOCATION.",
    )
    follow_all: bool = _option(
        Group.CLUSTER, "", False, "With --follow, replicate every database, as `follow --all` does."
    )
    follow_tls: Path | None = _option(
        Group.TLS, "PATH", None,
        "TLS directory with the reader role for the --follow cluster. Default: same as --tls.",
    )
    ready: str = _option(
        Group.PROGRAMS, "FORMAT", "json",
        "Format of the line printed when the node is ready: json or text. For `serve`, the default is text.",
        choices=("json", "text"),
    )
    pretend_versions: str = _option(
        Group.TESTS, "MIN:MAX:LEVEL", "", "Report this protocol range and feature level."
    )
# fmt: on


#: All options, by field name. The first three are declared here, because their fields have no plain default.
FLAGS: dict[str, Flag] = {
    "directory": Flag(Group.GENERAL, "PATH", None, "The data directory, for the log and the database.", "--dir"),
    "node_id": Flag(
        Group.CLUSTER, "N", 0, "This node's id, when bootstrapping a cluster. Never reuse an id for another node.",
        "--id",
    ),
    "members": Flag(
        Group.CLUSTER, "ID=HOST:PORT", (),
        "An initial member of a new cluster. Repeat for each, including this node.", "--member",
    ),
    **{
        each.name: flag._replace(name=flag.name or "--" + each.name.replace("_", "-"))
        for each in fields(NodeFlags)
        if (flag := each.metadata.get("flag"))
    },
}  # fmt: skip


def list_flags(group: Group) -> list[Flag]:
    """Return the options of one section of the help."""
    return [flag for flag in FLAGS.values() if flag.group is group]
