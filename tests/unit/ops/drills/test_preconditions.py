"""Every drill against every state of a cluster. The target, its status and the drill's clients are mocks."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

import pytest
from raftstorage.ops.admin.polling import StatusClient
from raftstorage.ops.drills import preconditions, runner
from raftstorage.ops.drills.results import Limits
from raftstorage.ops.drills.scenarios import DRILLS, SITE_DRILLS
from raftstorage.ops.drills.session import Load
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto import admin_pb2 as pb

from tests.unit.ops.drills.statuses import NOW, create_statuses

ALL = {each.name: each for each in (*DRILLS, *SITE_DRILLS)}


def report(node, **fields):
    return lambda statuses: statuses[node - 1].reply.MergeFrom(pb.StatusReply(**fields))


def become(**options):
    return lambda statuses: statuses.__setitem__(slice(None), create_statuses(**options))


def delay_backup(statuses):
    statuses[0].reply.databases[1].subscribers.add(name="nightly", caught_up_at=NOW - 3 * 86_400)


def write_after_empty_backup(statuses):
    database = statuses[0].reply.databases[1]
    database.subscribers.add(name="hourly", caught_up_at=NOW - 60, deadline=NOW + 3600)
    database.last_tid = b"\1" * 8


#: By a text that describes it: a change to a healthy cluster, and the running drills that must then refuse.
STATES = {
    "a bad block": (report(2, integrity={"finding": "a bad block"}), ALL),
    "different logs": (report(3, applied_history={"digest": b"other"}), ALL),
    "nearly full": (report(2, problems=["the disk is nearly full. 3 MiB are free"]), ALL),
    "cannot measure": (report(2, problems=["cannot measure free disk space (EIO)"]), ALL),
    "lack of disk space": (report(1, is_out_of_space=True), ALL),
    "stored no new entry": (report(3, disk_stall_seconds=60), ALL),
    "not connected": (become(down=[3]), ALL),
    "no majority": (become(voters=2), ALL),
    "3.0 days old": (delay_backup, ["lose-disk"]),
    "has never saved": (report(1, installation={"never_succeeded": ["backup"], "unsaved": ["1"]}), []),
    "not saved anything": (write_after_empty_backup, []),
    "do not report": (lambda statuses: statuses[1].reply.ClearField("installation"), ["lose-disk"]),
    "keeps restarting": (report(2, starts=[NOW - 4, NOW - 3, NOW - 2, NOW - 1]), []),
}


@pytest.fixture
def statuses(monkeypatch):
    found = create_statuses()
    monkeypatch.setattr(StatusClient, "query", lambda *args, **options: found)
    monkeypatch.setattr(preconditions, "READY_TIMEOUT_SECONDS", -1)
    monkeypatch.setattr(runner, "verify_nodes", lambda site: None)
    return found


def prepare(name, statuses):
    """Return the injector of a drill that hits two voters in turn, with its target and its session."""
    site = Mock(nodes=lambda: {each.address: each.address for each in statuses})
    session = Mock(load=Load(seconds_between=0.0), writers=Mock(acks=[Mock(acknowledged=0.0)]))
    victims = [["node-1:1"], ["node-2:1"]]
    drill = replace(ALL[name], times=1, min_fault_seconds=0.0, select_victims=lambda *_: victims)
    return runner.FaultInjector(drill, site, session), site, session


@pytest.mark.parametrize("text", STATES)
@pytest.mark.parametrize("name", ALL)
def test_a_drill_refuses_or_warns(statuses, name, text):
    change, refusing = STATES[text]
    injector, site, session = prepare(name, statuses)
    change(statuses)
    if name in refusing:
        with pytest.raises(CommandError, match=text):
            injector.run()
        assert site.inject.call_count == 0
    else:
        injector.run()
        assert site.inject.call_count == 2
        assert text in str(session.warn.call_args_list)


@pytest.mark.parametrize("text", [text for text, (_, refusing) in STATES.items() if refusing])
def test_a_problem_that_appears_after_one_fault_prevents_the_next(statuses, text):
    injector, site, session = prepare("lose-disk", statuses)
    session.log = lambda line: site.inject.called and STATES[text][0](statuses)
    with pytest.raises(CommandError, match=text):
        injector.run()
    assert site.inject.call_count == len(injector.period.faults) == 1


@pytest.mark.parametrize("text", ["has never saved", "not saved anything"])
def test_data_from_before_the_drill_needs_its_first_backup(statuses, text):
    _, site, session = prepare("lose-disk", statuses)
    STATES[text][0](statuses)
    with pytest.raises(CommandError, match=text):
        runner.run(ALL["lose-disk"], site, session.load, Limits(), print)


@pytest.mark.parametrize(("text", "is_final"), [("different logs", True), ("nearly full", False)])
def test_only_a_temporary_problem_is_waited_out(statuses, text, is_final):
    STATES[text][0](statuses)
    assert preconditions.assess_fault(DRILLS[0].fault, statuses).is_final == is_final
