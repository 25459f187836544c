"""Decides what `promote` and `promote --all` do after a planned switchover has failed. Does no I/O."""

from __future__ import annotations

from enum import Enum, auto

from raftstorage.client.cluster.calls.filling import FillState
from raftstorage.client.errors import ClientDisconnected, ClusterError
from raftstorage.ops.sites.fencing import NotPrimary
from raftstorage.ops.sites.promote import CatchUpFailed, SourceFilling, SwitchoverSuperseded
from raftstorage.ops.sites.replicator import SwitchRefused
from raftstorage.proto.storage_pb2 import SiteRole
from raftstorage.proto.tids import Z64


class Decision(Enum):
    """The outcome of a promotion. All but the first three are refusals."""

    #: The switchover succeeded, and only its response was lost.
    PROMOTED = auto()
    #: Promote by force. The other site is the replication source.
    FAIL_OVER = auto()
    #: Promote by force. The site that may accept writes is not the replication source.
    FAIL_OVER_FROM_OTHER = auto()
    #: The primary is fenced, and has transactions that were not replicated.
    NOT_DRAINED = auto()
    #: The roles or the source changed while the command was stalled. The other site may be healthy.
    SUPERSEDED = auto()
    PROMOTED_BY_OTHER = auto()
    #: The cluster cannot replicate from the site that it was to take over from.
    SWITCH_REFUSED = auto()
    #: A third site has the right to accept writes.
    NOT_PRIMARY = auto()
    #: An import or restore into the primary site has not finished.
    FILLING = auto()
    #: Promoting the empty cluster would fence the only site with the data, which could never replicate from it.
    EMPTY = auto()
    #: The primary may still accept writes.
    UNCONFIRMED = auto()


def decide_promotion(
    failure: ClusterError,
    role: SiteRole,
    state: FillState,
    replication_id: bytes,
    takeover_id: bytes,
    *,
    force: bool,
    gone: bool,
) -> Decision:
    """Decide the outcome of a promotion whose switchover has raised `failure`.

    Args:
        failure: The error. Only its class counts.
        role: The site role of the cluster to promote, read after the failure.
        state: The state of its database, read after the failure.
        replication_id: The replication id that the switchover used.
        takeover_id: The id of the switchover.
        force: The operator accepts that two sites may accept writes.
        gone: The operator declares that the primary site will never run again.
    """
    if isinstance(failure, CatchUpFailed):
        return Decision.NOT_DRAINED
    if (
        isinstance(failure, SwitchoverSuperseded)
        or role.is_fenced
        or role.replication_id not in (b"", replication_id)
    ):
        return Decision.SUPERSEDED
    if not role.replication_id:
        return Decision.PROMOTED if role.takeover_id == takeover_id else Decision.PROMOTED_BY_OTHER
    if not force and isinstance(failure, SwitchRefused | NotPrimary):
        return Decision.NOT_PRIMARY if isinstance(failure, NotPrimary) else Decision.SWITCH_REFUSED
    if state.is_filling or isinstance(failure, SourceFilling):
        return Decision.FILLING
    if state.position.last_tid == Z64 and not (gone or role.caught_up_at):
        return Decision.EMPTY
    if not force:
        return Decision.UNCONFIRMED
    return Decision.FAIL_OVER_FROM_OTHER if isinstance(failure, SwitchRefused | NotPrimary) else Decision.FAIL_OVER


def decide_cluster_promotion(failure: ClusterError, *, may_have_fenced: bool, force: bool) -> Decision:
    """Decide the outcome of `promote --all` after its switchover has raised `failure`.

    FAIL_OVER means that each database is promoted separately, as `decide_promotion` decides.
    """
    if isinstance(failure, SwitchoverSuperseded):
        return Decision.SUPERSEDED
    if force:
        return Decision.FAIL_OVER
    if may_have_fenced:
        return Decision.NOT_DRAINED
    if isinstance(failure, SourceFilling):
        return Decision.FILLING
    return Decision.UNCONFIRMED if isinstance(failure, ClientDisconnected) else Decision.SWITCH_REFUSED
