"""Each flow that reads, against every combination of three mock replicas of which at least one is corrupt."""

from itertools import product
from unittest.mock import Mock

import pytest
from raftstorage.client.errors import BlobDamaged, ClientDisconnected, DataCorrupt
from raftstorage.client.routing.blobs import PIECE_BYTES, Download
from raftstorage.client.routing.reads import load_flow
from raftstorage.client.routing.retry import Call, Response, Signal
from raftstorage.proto import storage_pb2 as pb

from tests.support.flows import RECORD, FlowDriver, failure

OID, OTHER, OLD_TID, TID = (number.to_bytes(8) for number in (0xAB, 0xCD, 0xEE, 0xEF))
TIMEOUT_SECONDS, RECOVERY_SECONDS = 5, 3
CORRUPT = pb.Event(failure=pb.Failure(reason=pb.INTERNAL, is_corrupt=True, oid=OID))
INTACT = pb.Event(blob_data=pb.BlobData(data=b"x", size=1))
#: The states of a replica that can serve the data after RECOVERY_SECONDS at the latest, and the other states.
USABLE = ("intact", "lagging", "busy", "reconnecting", "slow", "repairing")
UNUSABLE = ("corrupt", "down")


def read(kind, request):
    return lambda driver: driver.read(TID, Call(kind, request))


FLOWS = {
    "load": lambda driver: load_flow(
        driver.context, pb.LoadBefore(oid=OID, at_least=TID, siblings=[OTHER]), TIMEOUT_SECONDS
    ),
    "serial": read("load_serial", pb.LoadSerial(oid=OID)),
    "batch": read("load_many", pb.LoadMany(oids=[OID, *[OTHER] * 99], follow=200)),
    "history": read("history", pb.History(oid=OID)),
    "transactions": read("read_transactions", pb.ReadTransactions(max_bytes=1000)),
    "records": read("current_records", pb.CurrentRecords(max_bytes=1000)),
    "blob size": read("load_blob", pb.LoadBlob(oid=OID)),
    "blob": lambda driver: Download(driver.context, OID, TID, TID, Mock(queued_pieces=0), TIMEOUT_SECONDS).run(),
}


def run(driver, flow, states):
    """Answer the flow's requests as replicas in these states would, and return its result."""
    recovery, delayed = driver.now + RECOVERY_SECONDS, []
    rejections = {"lagging": failure(pb.LAGGING), "busy": failure(pb.BUSY), "repairing": CORRUPT}
    for address, state in states.items():
        driver.table.replicas[address].connected = state not in ("down", "reconnecting")
    send = driver.start(flow)
    while driver.result is None:
        if driver.now >= recovery:
            states = {address: "intact" if state in USABLE else state for address, state in states.items()}
            for address, state in states.items():
                driver.table.replicas[address].connected = state != "down"
        if send and states[send.address] == "slow":
            delayed.append(Response(send.address, INTACT, send.attempt))
            send = None
        if send:
            state = states[send.address]
            event = CORRUPT if state == "corrupt" else rejections.get(state, INTACT)
            send = driver.tell(Response(send.address, event, send.attempt))
        else:
            send = driver.tell(delayed.pop() if delayed and driver.now >= recovery else Signal.TIMEOUT)
    return driver.result


@pytest.mark.parametrize("kind", FLOWS)
def test_a_read_fails_only_if_no_replica_can_serve_it(kind):
    for states in product(USABLE + UNUSABLE, repeat=3):
        if "corrupt" not in states:
            continue
        driver = FlowDriver()
        began, arguments = driver.now, (driver, FLOWS[kind](driver), dict(zip("abc", states, strict=True)))
        is_unanimous = set(states) <= {"corrupt", "repairing"}
        if set(states) & set(USABLE) and not is_unanimous:
            assert run(*arguments) == INTACT, states
            continue
        with pytest.raises(DataCorrupt, match=f"object {OID.hex()}.* is corrupt") as raised:
            run(*arguments)
        assert isinstance(raised.value, BlobDamaged) == kind.startswith("blob")
        assert driver.now - began == pytest.approx(0 if is_unanimous else TIMEOUT_SECONDS), states
        assert ("no reachable replica" in str(raised.value)) != is_unanimous


@pytest.mark.parametrize("kind", FLOWS)
@pytest.mark.parametrize(("members", "seconds"), [({1: "a"}, 0), ({1: "a", 2: "b"}, TIMEOUT_SECONDS)])
def test_only_members_are_waited_for(kind, members, seconds):
    driver = FlowDriver()
    began, driver.table.members = driver.now, members
    with pytest.raises(DataCorrupt):
        run(driver, FLOWS[kind](driver), {"a": "corrupt", "b": "down", "c": "down"})
    assert driver.now - began == pytest.approx(seconds)


def test_a_late_report_about_a_sibling_does_not_count_against_the_object():
    driver = FlowDriver()
    slow, send = driver.start(FLOWS["load"](driver)), driver.tell(Signal.TIMEOUT)
    while send:
        send = driver.tell(Response(send.address, CORRUPT, send.attempt))
    send = driver.tell(Response(slow.address, CORRUPT, slow.attempt)) or driver.wake_until_sent()
    while send.address != slow.address:
        send = driver.tell(Response(send.address, CORRUPT, send.attempt))
    assert slow.call.message.siblings and not send.call.message.siblings
    driver.tell(Response(send.address, RECORD, send.attempt))
    assert driver.result == RECORD


def test_a_blob_is_assembled_from_replicas_that_each_have_one_intact_piece():
    driver, sink = FlowDriver(), Mock(queued_pieces=0)
    send = driver.start(Download(driver.context, OID, TID, TID, sink, TIMEOUT_SECONDS).run())
    piece = pb.Event(blob_data=pb.BlobData(data=bytes(PIECE_BYTES), size=3 * PIECE_BYTES))
    while driver.result is None:
        send = send or driver.wake_until_sent()
        is_intact = send.address == "abc"[send.call.message.offset // PIECE_BYTES]
        send = driver.tell(Response(send.address, piece if is_intact else CORRUPT, send.attempt))
    assert [call.args[1] for call in sink.put.call_args_list] == ["a", "b", "c"]


def test_a_timeout_does_not_blame_the_object_for_what_may_be_a_corrupt_sibling():
    driver = FlowDriver()
    send = driver.start(FLOWS["load"](driver))
    driver.now += TIMEOUT_SECONDS
    with pytest.raises(ClientDisconnected):
        driver.tell(Response(send.address, CORRUPT, send.attempt))


def test_a_report_after_another_internal_error_does_not_end_the_read():
    driver = FlowDriver()
    send = driver.start(FLOWS["serial"](driver))
    for event in (*[failure(pb.INTERNAL)] * 3, CORRUPT, RECORD):
        assert driver.result is None
        send = send or driver.wake_until_sent()
        send = driver.tell(Response(send.address, event, send.attempt))
    assert driver.result == RECORD


@pytest.mark.parametrize(
    ("applied", "expected"), [(TID, (TID, [OTHER])), (OLD_TID, (OLD_TID, []))], ids=["current", "lagging"]
)
def test_only_a_lagging_replica_is_asked_for_less(applied, expected):
    driver, request = FlowDriver(), pb.LoadBefore(oid=OID, at_least=TID, siblings=[OTHER])
    for replica in driver.table.replicas.values():
        replica.applied_tid = applied
    sent = driver.start(load_flow(driver.context, request, TIMEOUT_SECONDS, lambda oid, tid: OLD_TID)).call.message
    assert (sent.at_least, sent.siblings) == expected
