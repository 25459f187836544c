"""Describes how a node was installed, and which of the expected jobs have never succeeded.

A *separate job* runs outside the nodes, for example in its own pod. A job that fails from its first start leaves
nothing in the database that could become overdue. So `--separate-job` names the jobs to expect, and the node looks
in its databases for evidence that the backup job, the offloader and the replicator have worked.
The offloader is also expected once it has started, and the replicator if the node has `--follow`.
`raftstorage status` and the metrics report each expected job without such evidence.

For example, a node has `--separate-job backup`, and the databases `shop` and `blog` both have data. If the job has
saved only `shop`, then `never_succeeded` is `["backup"]` and `unsaved` is `["blog"]`.
"""

from __future__ import annotations

from raftstorage.node.diagnostics.backups import is_saved_by_job, list_subscribers
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.engine import Engine
from raftstorage.node.options import NodeOptions
from raftstorage.proto.admin_pb2 import Installation
from raftstorage.proto.settings.upkeep import BACKUP, FOLLOW, OFFLOAD, parse_separate_jobs
from raftstorage.proto.sites import has_had_other_site
from raftstorage.proto.tids import Z64


def describe_installation(options: NodeOptions, databases: Databases, *, follows: bool) -> Installation:
    """Return the node's part of a status response. `follows` is true if the node has --follow. Thread-safe."""
    separate_jobs = list(parse_separate_jobs(options.separate_job))
    never_succeeded: list[str] = []

    unsaved = _list_unsaved_databases(databases) if BACKUP in separate_jobs else []
    if unsaved:
        never_succeeded.append(BACKUP)

    offloader = databases.default.offloading.cluster_state
    has_offloader_started = offloader.epoch > 0
    has_offloader_finished_pass = offloader.last_pass_at > 0
    expects_offloader = OFFLOAD in separate_jobs or has_offloader_started
    if expects_offloader and not has_offloader_finished_pass:
        never_succeeded.append(OFFLOAD)

    expects_replicator = FOLLOW in separate_jobs or follows
    if expects_replicator and not _has_replicator_reported(databases):
        never_succeeded.append(FOLLOW)

    return Installation(
        helm_release=options.helm_release,
        machine=options.machine,
        without_backup=options.without_backup,
        separate_jobs=separate_jobs,
        never_succeeded=never_succeeded,
        unsaved=unsaved,
    )


def _list_unsaved_databases(databases: Databases) -> list[str]:
    """Return the sorted names of the databases that the backup job should have saved, but never has.

    Fenced databases are left out. An empty database counts only until the job has saved any database: from then on
    the job is known to work, and the empty database can wait for the next run.
    """
    catalog_rows = databases.catalog.rows
    has_saved_any = False
    unsaved_with_data, unsaved_empty = [], []
    for number, engine in _copy_engines(databases).items():
        subscribers = list_subscribers(engine.subscriptions.by_name.values())
        if is_saved_by_job(subscribers, engine.last_tid):
            has_saved_any = True
            continue
        is_fenced = engine.site_role.is_fenced
        if is_fenced or number not in catalog_rows:
            continue
        name = catalog_rows[number].name
        if engine.last_tid == Z64:
            unsaved_empty.append(name)
        else:
            unsaved_with_data.append(name)
    if has_saved_any:
        return sorted(unsaved_with_data)
    return sorted(unsaved_with_data + unsaved_empty)


def _has_replicator_reported(databases: Databases) -> bool:
    """Return whether the replicator of a secondary site has ever reported its progress, in any database."""
    return any(has_had_other_site(engine.site_role) for engine in _copy_engines(databases).values())


def _copy_engines(databases: Databases) -> dict[int, Engine]:
    """Return an atomic copy of the engines by number, because the event loop may add a database meanwhile."""
    return databases.engines.copy()
