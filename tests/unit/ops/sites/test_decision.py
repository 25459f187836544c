"""The outcome of a promotion, for every failure of the switchover in every state of the cluster."""

from __future__ import annotations

import pytest
from raftstorage.client.cluster.calls.filling import FillState
from raftstorage.client.errors import ClientDisconnected
from raftstorage.ops.sites.decision import Decision, decide_cluster_promotion, decide_promotion
from raftstorage.ops.sites.fencing import NotPrimary
from raftstorage.ops.sites.promote import CatchUpFailed, SourceFilling, SwitchoverSuperseded
from raftstorage.ops.sites.replicator import SwitchRefused
from raftstorage.proto.epochs import Position
from raftstorage.proto.storage_pb2 import SiteRole
from raftstorage.proto.tids import Z64

MINE, OTHER, TID = b"m" * 16, b"o" * 16, b"t" * 8
FAILURES = [ClientDisconnected(), SwitchRefused(), NotPrimary("a:1", SiteRole()), SourceFilling()]
DATA, EMPTY, FILLING = FillState(Position(TID)), FillState(Position(Z64)), FillState(Position(TID), TID)
FOLLOWING = SiteRole(replication_id=MINE)
REFUSED = "UNCONFIRMED SWITCH_REFUSED NOT_PRIMARY FILLING"
FORCED = "FAIL_OVER FAIL_OVER_FROM_OTHER FAIL_OVER_FROM_OTHER FILLING"

#: The role, the state, the options, and the decision for each of FAILURES or for all of them.
TABLE = [
    (FOLLOWING, DATA, "", REFUSED),
    (FOLLOWING, DATA, "force", FORCED),
    (FOLLOWING, DATA, "force gone", FORCED),
    (FOLLOWING, FILLING, "", "FILLING SWITCH_REFUSED NOT_PRIMARY FILLING"),
    (FOLLOWING, FILLING, "force", "FILLING"),
    (FOLLOWING, FILLING, "force gone", "FILLING"),
    (FOLLOWING, EMPTY, "", "EMPTY SWITCH_REFUSED NOT_PRIMARY FILLING"),
    (FOLLOWING, EMPTY, "force", "EMPTY EMPTY EMPTY FILLING"),
    (FOLLOWING, EMPTY, "force gone", FORCED),
    (SiteRole(replication_id=MINE, caught_up_at=1), EMPTY, "", REFUSED),
    (SiteRole(replication_id=MINE, caught_up_at=1), EMPTY, "force", FORCED),
    (SiteRole(replication_id=OTHER), DATA, "force", "SUPERSEDED"),
    (SiteRole(is_fenced=True), DATA, "force", "SUPERSEDED"),
    (SiteRole(takeover_id=MINE), DATA, "", "PROMOTED"),
    (SiteRole(takeover_id=OTHER), DATA, "force", "PROMOTED_BY_OTHER"),
]


@pytest.mark.parametrize(("role", "state", "options", "expected"), TABLE)
def test_the_decision(role, state, options, expected):
    def decide(failure):
        return decide_promotion(failure, role, state, MINE, MINE, force="force" in options, gone="gone" in options)

    names = expected.split()
    assert [decide(each).name for each in FAILURES] == names * (len(FAILURES) // len(names))
    assert decide(CatchUpFailed()) is Decision.NOT_DRAINED
    assert decide(SwitchoverSuperseded()) is Decision.SUPERSEDED


@pytest.mark.parametrize(
    ("may_have_fenced", "force", "expected"),
    [
        (False, False, "UNCONFIRMED SWITCH_REFUSED SWITCH_REFUSED FILLING"),
        (True, False, "NOT_DRAINED"),
        (False, True, "FAIL_OVER"),
        (True, True, "FAIL_OVER"),
    ],
)
def test_the_decision_for_all_databases(may_have_fenced, force, expected):
    def decide(failure):
        return decide_cluster_promotion(failure, may_have_fenced=may_have_fenced, force=force)

    names = expected.split()
    assert [decide(each).name for each in FAILURES] == names * (len(FAILURES) // len(names))
    assert decide(SwitchoverSuperseded()) is Decision.SUPERSEDED
