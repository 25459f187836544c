"""When a `Connection` writes immediately, and what counts as a sign of life. The loop and the stream are mocks."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from raftstorage.client.cluster.streams import session
from raftstorage.client.cluster.streams.multipart import MultipartCall
from raftstorage.client.routing.balancer import Replica
from raftstorage.client.routing.retry import Call
from raftstorage.proto import storage_pb2 as pb

from tests.support.flows import LOAD


@pytest.fixture
def connection():
    made = session.Connection(Replica("a:1", connected=True), Mock(), Mock(), Mock(time=lambda: 100.0), Mock())
    made.dialer.stream_task, made._idle = Mock(), Mock(done=bool)
    made._grpc_call = Mock(is_writable=True, is_send_stalled=bool)
    return made


@pytest.mark.parametrize(("writable", "batches"), [([True, True], 2), ([True, False], 1), ([False, True], 0)])
def test_a_request_is_written_immediately_unless_that_would_overtake_another(connection, writable, batches):
    for connection._grpc_call.is_writable in writable:
        connection.send(LOAD, None)
    assert connection._grpc_call.try_write.call_count == batches == 2 - len(connection._pending)
    assert connection._idle.set_result.call_count == 2 - batches and connection.replica.in_flight == 0


@pytest.mark.parametrize("direction", [1, -1])
@pytest.mark.parametrize(
    ("before", "after", "is_alive"), [(1, 2, True), (1, 1, False), (2, 1, False), (0, 1, False)]
)
def test_only_the_progress_of_a_message_that_had_begun_answers_a_probe(
    connection, direction, before, after, is_alive
):
    connection._grpc_call.transfer_progress.side_effect = [(count, 0)[::direction] for count in (before, after)]
    connection._probe_sent = 100.0
    connection.check(100.0)
    assert connection.is_probing
    connection.check(100.0)
    assert connection.is_probing is not is_alive


@pytest.mark.parametrize(("part_sent", "is_reset"), [(0.0, True), (99.0, False)])
def test_a_probe_behind_the_parts_of_a_transaction_gets_more_time(connection, part_sent, is_reset):
    connection._grpc_call, connection.replica.suspect = None, True
    connection._probe_sent, connection._last_part_sent = 50.0, part_sent
    connection.check(100.0)
    assert connection.dialer.stream_task.cancel.called is is_reset


@pytest.mark.parametrize("sent", range(4))
def test_a_large_call_can_be_cancelled_until_its_last_request(connection, sent):
    call = Call("commit", pb.Commit(), [b"first", b"second"])
    multipart = MultipartCall(call, Mock(), connection._expect, connection._forget, set())
    for _ in range(sent):
        multipart.next()
    assert multipart.cancel() is (sent < 3) and multipart.done
    assert connection.replica.in_flight == (0 if sent < 3 else 3)
