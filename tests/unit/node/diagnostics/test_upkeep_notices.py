"""Which reminders of upkeep `status` shows."""

import pytest
from raftstorage.node.diagnostics.status import NodeStatus
from raftstorage.node.diagnostics.upkeep import list_upkeep_notices
from raftstorage.proto.admin_pb2 import StatusReply
from raftstorage.proto.settings.upkeep import BACKUP, IDLE_STATE, PACK


@pytest.mark.parametrize(
    ("jobs", "upkeep", "expected"),
    [
        ({}, {}, ["no backup of this cluster"]),
        ({}, {"unpacked": ["shop"]}, ["no backup of this cluster", "old history of the database shop"]),
        ({BACKUP: "running", PACK: "scheduled"}, {"unpacked": ["shop"]}, []),
        ({BACKUP: "running"}, {"uncollected": ["shop"]}, ["deleted objects and blobs of the database shop"]),
        ({PACK: IDLE_STATE}, {"unpacked": ["shop"]}, ["do not cover the database shop"]),
    ],
)
def test_each_missing_job_has_a_notice(jobs, upkeep, expected):
    state = {"jobs": [{"name": name, "state": state} for name, state in jobs.items()]}
    databases = [{"name": "shop", "last_tid": b"\x03" * 8}]
    reply = StatusReply(node_id=1, role="leader", upkeep={"state": state, **upkeep}, databases=databases)
    notices = list_upkeep_notices([NodeStatus("n1:1", reply)])
    for notice, part in zip(notices, expected, strict=True):
        assert part in notice
