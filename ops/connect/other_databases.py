"""Finds the databases with data that a command leaves out, or whose references it cannot see.

The rule for copies: if no database is named, and another database has data, a new copy is refused. A copy that
already runs continues, and `status` reports it.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftstorage.client.cluster import Call, Cluster
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.addresses import EMBEDDED_PREFIX, UNIX_PREFIX
from raftstorage.proto.databases import DEFAULT_DATABASE, format_names, select_with_data


def list_other_databases(cluster: Cluster, *, local: bool = False) -> list[str]:
    """Return the other databases with data that the caller may read. With `local`, this needs no leader."""
    call = Call("read_barrier", pb.ReadBarrier(all_databases=True, local=local))
    point = cluster.read(call, leader_first=True).read_point
    last_tids = dict(sorted(point.databases.items()))
    own = cluster.database or DEFAULT_DATABASE
    if own not in last_tids:  # the default database is listed under its second name
        own = next((name for name, tid in last_tids.items() if tid == point.last_tid), own)
    last_tids.pop(own, None)
    return select_with_data(last_tids)


def describe_choices(cluster: Cluster, *, has_all: bool) -> str:
    """Say how to choose the databases of a command, which may have the option --all."""
    if cluster.location.startswith((EMBEDDED_PREFIX, UNIX_PREFIX)):
        return (
            "For only the default database, use the URI raftstorage+embedded://DIR?storage=1. For the others, run "
            "`raftstorage serve` on the directory"
        )
    return f"{'Add --all, or append' if has_all else 'Append'} /NAME to the addresses. /1 is the default database"


def refuse_omission(action: str, omitted: Sequence[str], choices: str) -> None:
    """Raise CommandError if the `action`, such as "the export", would leave out databases."""
    if omitted:
        raise CommandError(f"no database is named, so {action} would leave out {format_names(omitted)}. {choices}")
