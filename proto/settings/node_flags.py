"""The table of node options, shared by `python -m raftstorage.node` and `raftstorage serve`.

It is in `proto` because commands must work without the node's modules.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import typer
import typer.main
from raftstorage.proto import MAX_RECORD_BYTES_DEFAULT, MAX_TRANSACTION_BYTES_DEFAULT


# The docstring is the node's --help text. `apply_settings` replaces --config with flags before they are parsed.
@dataclass(frozen=True)
class NodeFlags:
    """Run one RaftStorage node until SIGTERM or SIGINT.

    Exit status: 0 clean shutdown; 2 invalid options; 3 corrupt log or database (detected at startup or later); 4
    address in use; 5 the data directory belongs to another node or is lost, copied or locked, or the node was
    removed from the cluster; 6 could not join a cluster; 70 a write or fsync failed, or the disk is full.
    """

    directory: Annotated[Path, typer.Option("--dir", help="Data directory for the node's log and database.")]
    config: Annotated[
        Path | None,
        typer.Option(
            help="TOML file with options, such as tick-ms = 50. Each option can also be set in a variable, "
            "such as RAFTSTORAGE_NODE_TICK_MS. A flag overrides a variable, which overrides the file."
        ),
    ] = None
    check: Annotated[
        bool,
        typer.Option(
            "--check", help="Validate the options, the TLS files and the token file, and exit without starting."
        ),
    ] = False
    node_id: Annotated[
        int,
        typer.Option(
            "--id", help="This node's id, when bootstrapping a cluster. Never reuse an id for another node."
        ),
    ] = 0
    member: Annotated[
        list[str] | None,
        typer.Option(
            help="ID=HOST:PORT of an initial member of a new cluster. Repeat for each, including this node."
        ),
    ] = None
    join: Annotated[
        list[str] | None,
        typer.Option(
            help="Join the cluster with members at HOST:PORT,... May be repeated. Requires an empty --dir."
        ),
    ] = None
    learner: Annotated[bool, typer.Option("--learner", help="With --join: stay a non-voting learner.")] = False
    standby: Annotated[
        bool,
        typer.Option("--standby", help="With an empty --dir: wait to be added by `raftstorage member add`."),
    ] = False
    alone: Annotated[
        bool,
        typer.Option(
            "--alone", help="With an empty --dir: create a single-node cluster that other nodes can join."
        ),
    ] = False
    listen: Annotated[
        str,
        typer.Option(
            help="HOST:PORT to listen on. Defaults to this node's member address, or for `serve` to "
            "127.0.0.1:7441."
        ),
    ] = ""
    advertise: Annotated[
        str,
        typer.Option(
            help="HOST:PORT that nodes and clients connect to. Defaults to the member or listen address."
        ),
    ] = ""
    cluster_id: Annotated[
        str,
        typer.Option(help="Cluster id, 32 hexadecimal digits. By default it is derived from the initial members."),
    ] = ""
    metrics: Annotated[
        str, typer.Option(help="HOST:PORT for the metrics endpoint and web console. Disabled by default.")
    ] = ""
    tick_ms: Annotated[
        int, typer.Option(help="Raft tick in milliseconds. The leader sends one heartbeat per tick.")
    ] = 50
    election_ticks: Annotated[
        int, typer.Option(help="Election timeout in ticks. It is randomised between this value and twice as much.")
    ] = 10
    max_record_bytes: Annotated[int, typer.Option(help="Maximum size of one object record.")] = (
        MAX_RECORD_BYTES_DEFAULT
    )
    max_transaction_bytes: Annotated[int, typer.Option(help="Maximum size of one transaction.")] = (
        MAX_TRANSACTION_BYTES_DEFAULT
    )
    lease_ms: Annotated[
        int,
        typer.Option(help="How long a transaction may lock its objects between vote and finish, in milliseconds."),
    ] = 30_000
    max_reservation_ms: Annotated[
        int,
        typer.Option(
            help="The longest time for which the retry of a conflicting transaction may reserve its objects, in "
            "milliseconds. 0 disables reservations."
        ),
    ] = 10_000
    log_keep_mib: Annotated[
        int, typer.Option(help="MiB of log to retain so that members can catch up after a long downtime.")
    ] = 256
    log_keep_seconds: Annotated[
        int, typer.Option(help="Maximum age of the log that is retained for lagging members.")
    ] = 86_400
    snapshot_mib_per_second: Annotated[
        int, typer.Option(help="Rate limit for sending snapshots, in MiB per second.")
    ] = 64
    log_format: Annotated[str, typer.Option(help="Log format: json or text.")] = "text"
    log_level: Annotated[str, typer.Option(help="Log level: debug, info, warning or error.")] = "info"
    disk_reserve_bytes: Annotated[
        int,
        typer.Option(
            help="Reject new writes below this much free disk space. 0 means 2% of the disk, between 256 MiB "
            "and 4 GiB, and at most 10%."
        ),
    ] = 0
    join_seconds: Annotated[float, typer.Option(help="With --join: how long to keep trying before giving up.")] = (
        60.0
    )
    rejoin: Annotated[
        bool,
        typer.Option(
            "--rejoin",
            help="With an empty --dir: bootstrap only if all other nodes are empty too, and otherwise join "
            "their cluster.",
        ),
    ] = False
    ask: Annotated[
        list[str] | None,
        typer.Option(
            help="With --rejoin: HOST:PORT,... of more nodes to check for existing data. May be repeated."
        ),
    ] = None
    max_blob_bytes: Annotated[
        int, typer.Option(help="Maximum size of one blob. 0 means limited only by disk space.")
    ] = 0
    cache_mib: Annotated[int, typer.Option(help="Size of the database read cache, in MiB.")] = 64
    tls: Annotated[
        Path | None,
        typer.Option(
            help="Directory with tls.crt, tls.key and ca.crt. Enables TLS and requires certificates from "
            "clients and nodes."
        ),
    ] = None
    tokens: Annotated[
        Path | None, typer.Option(help="With --tls: file of access tokens for clients without a certificate.")
    ] = None
    insecure: Annotated[
        bool,
        typer.Option(
            "--insecure",
            help="Allow plaintext connections from other machines. With --tls, accept both on the same port.",
        ),
    ] = False
    health: Annotated[
        str,
        typer.Option(help="HOST:PORT of a separate plaintext health service, for probes that do not support TLS."),
    ] = ""
    metrics_tls: Annotated[
        bool, typer.Option("--metrics-tls", help="Serve the metrics endpoint and web console over TLS.")
    ] = False
    zone: Annotated[
        str, typer.Option(help="Zone that this node runs in. Clients prefer to read from their own zone.")
    ] = ""
    read_weight: Annotated[
        int,
        typer.Option(
            help="This node's relative share of reads. With 0 it serves reads only if no other node can."
        ),
    ] = 100
    no_relay: Annotated[
        bool,
        typer.Option(
            "--no-relay",
            help="Do not relay clients and commands to members that they cannot reach directly.",
        ),
    ] = False
    pack_wait_seconds: Annotated[
        int,
        typer.Option(
            help="How long a pack waits for a backup or secondary site that makes no progress. 0 disables waiting."
        ),
    ] = 7 * 86_400
    advertise_ip: Annotated[
        str,
        typer.Option(
            help="This node's IP address, if it can change at a restart. Nodes and clients try it while DNS still "
            "returns the previous address for the advertised host name."
        ),
    ] = ""
    blob_store: Annotated[
        str,
        typer.Option(
            metavar="LOCATION",
            help="Where offloaded blobs are read from: s3://BUCKET/PREFIX, gs://..., az://... or a shared "
            "directory. See `raftstorage blobs offload`.",
        ),
    ] = ""
    offload_after: Annotated[
        str,
        typer.Option(
            metavar="DAYS", help="Continuously move blobs that are older than this, such as 1d, to --blob-store."
        ),
    ] = ""
    backup: Annotated[
        str,
        typer.Option(
            metavar="LOCATION",
            help="Continuously back up all databases to s3://BUCKET/PREFIX, gs://..., az://... or a shared "
            "directory.",
        ),
    ] = ""
    backup_keep: Annotated[
        str,
        typer.Option(
            metavar="POLICY",
            help="Prune the backup daily with this retention policy, such as 7d,4w,12m. By default everything "
            "is kept.",
        ),
    ] = ""
    backup_key_file: Annotated[
        Path | None,
        typer.Option(
            metavar="PATH", help="Key that encrypts --backup, and decrypts a backup that --follow reads."
        ),
    ] = None
    backup_try_every: Annotated[
        str,
        typer.Option(
            metavar="DAYS",
            help="Interval between test restores of --backup. The default is 7d, and 0 means never.",
        ),
    ] = ""
    pack_days: Annotated[
        str, typer.Option(metavar="DAYS", help="Pack all databases daily, and keep the history of this many days.")
    ] = ""
    pack_collect: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            help="If the cluster has several databases, --pack-days removes unreferenced objects only in "
            "these, or with * in all. May be repeated.",
        ),
    ] = None
    verify_every: Annotated[
        str,
        typer.Option(
            metavar="DAYS",
            help="Interval between verifications of all nodes' data. The default is 7d with --backup, and "
            "otherwise 0, which means never.",
        ),
    ] = ""
    upkeep_time: Annotated[
        str,
        typer.Option(
            metavar="HH:MM", help="Time of day, in UTC, for packs, prunes, verifications and test restores."
        ),
    ] = "03:00"
    upkeep_memory_bytes: Annotated[
        int,
        typer.Option(
            metavar="SIZE", help="On Linux, a job that uses more memory than this is killed and restarted."
        ),
    ] = 2 << 30
    follow: Annotated[
        str,
        typer.Option(
            help="Run as a read-only secondary site that replicates from this source: the nodes of another "
            "cluster (host:port,...) or backup:LOCATION.",
        ),
    ] = ""
    follow_all: Annotated[
        bool, typer.Option("--follow-all", help="With --follow, replicate every database, as `follow --all` does.")
    ] = False
    follow_tls: Annotated[
        Path | None,
        typer.Option(help="TLS directory with the reader role for the --follow cluster. Default: same as --tls."),
    ] = None
    await_restore: Annotated[
        bool,
        typer.Option(
            "--await-restore",
            help="A cluster without data refuses clients until `raftstorage restore --initial` has completed.",
        ),
    ] = False
    without_backup: Annotated[
        bool,
        typer.Option("--without-backup", help="The cluster is meant to have no backup, so no alert reports that."),
    ] = False
    ready: Annotated[
        str, typer.Option(help="Format of the line printed when the node is ready: json or text.")
    ] = "json"
    pretend_versions: Annotated[
        str,
        typer.Option(hidden=True, help="For tests: report MIN:MAX:LEVEL as the protocol range and feature level."),
    ] = ""


def node_command() -> Any:
    """Build the click command for a node's options. Invoking it returns `NodeFlags` and starts nothing."""
    application = typer.Typer(add_completion=False, context_settings={"help_option_names": ["--help", "-h"]})
    application.command()(NodeFlags)
    return typer.main.get_command(application)
