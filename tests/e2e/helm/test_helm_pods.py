"""Runs real nodes with the chart's rendered commands while the release grows and shrinks."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from raftstorage.ops.admin import members
from raftstorage.proto.transport.tls import TLS_VARIABLE

from tests.support.helm.charts import PLAINTEXT, parse, stateful_set, template
from tests.support.helm.pods import NAME, REPLICA, Pods, values
from tests.support.membership import SECONDS, eventually, raftstorage
from tests.support.node_process import STORAGE, admin_status, wait_until_serving


@pytest.fixture
def pods(tmp_path: Path) -> Iterator[Pods]:
    pods = Pods(tmp_path)
    try:
        yield pods
    finally:
        pods.close()


@pytest.mark.timeout(600)
def test_three_to_five_to_three_over_tls(
    helm: str,
    pods: Pods,
    start_writers: Callable[..., Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    issued = "tls.issuer.name=ours"
    three = parse(template(helm, [issued]))
    monkeypatch.setenv(TLS_VARIABLE, str(pods.certify(three)["operator"]))
    pods.install(helm, three)
    for port in pods.probed[:3]:
        wait_until_serving(f"127.0.0.1:{port}", STORAGE)
    with start_writers(2, ",".join(pods.addresses(3)), pause=0.02) as writers:
        writers.more(20)
        five = parse(template(helm, [issued, *values(replicaCount=5, foundingReplicaCount=3)]))
        assert ("Job", f"{NAME}-shrink") not in five
        template_of = stateful_set(three)["spec"]["template"]
        assert stateful_set(five)["spec"]["template"] == template_of, "the running pods would be restarted"
        for ordinal in (3, 4):
            pods.start(five, ordinal)
        new = {pods.serves(ordinal) for ordinal in (3, 4)}
        assert new == {4, 5}
        assert sorted(pods.voters(5).values()) == sorted(pods.addresses(5))
        writers.more(20)

        sizes = values(replicaCount=3, foundingReplicaCount=3, shrinkFrom=5)
        replicated = [issued, "readReplicas.count=1", "node.cacheMib=32"]
        again = parse(template(helm, [*replicated, *sizes]))
        pods.do(again, "shrink")
        assert set(pods.voters(3)) == {1, 2, 3}
        for ordinal in (4, 3):
            pods.end(ordinal)
        writers.more(20)
        pods.do(again, "shrink")  # the job is idempotent

        # The same upgrade adds a read replica and changes a value. Restart the pods one at a time.
        pods.start(again, REPLICA)
        for ordinal in (2, 1, 0):
            pods.end(ordinal)
            pods.start(again, ordinal)
            wait_until_serving(f"127.0.0.1:{pods.probed[ordinal]}", STORAGE)
        replica = pods.serves(REPLICA)
        wait_until_serving(f"127.0.0.1:{pods.probed[REPLICA]}", STORAGE)
        pods.kill(REPLICA)
        shutil.rmtree(pods.volume(REPLICA))
        pods.start(again, REPLICA)
        assert pods.serves(REPLICA) > replica
        assert set(pods.voters(3, learners=1)) == {1, 2, 3}

        # Scale back up without deleting the volumes: a removed node refuses to start, and an emptied one joins.
        pods.start(five, 3)
        assert pods.running[3].wait(SECONDS) == 5
        assert "was removed from the cluster" in pods.log(3).read_text().splitlines()[-1]
        pods.running[3].communicate()
        shutil.rmtree(pods.volume(3))
        pods.start(five, 3)
        assert pods.serves(3) > 5
        pods.voters(4, learners=1)

        pods.do(three, "rollback")  # as `helm rollback` to the first revision does
        assert set(pods.voters(3)) == {1, 2, 3}
        pods.end(3)
        pods.end(REPLICA)
        writers.more(20)
        writers.stop()
    writers.check()
    assert "committed and read back" in pods.do(three, "test")


@pytest.mark.timeout(600)
def test_leading_bootstrap_member_that_lost_its_volume_rejoins(
    helm: str, pods: Pods, start_writers: Callable[..., Any]
) -> None:
    three = pods.install(helm)
    with start_writers(2, ",".join(pods.addresses(3)), pause=0.02) as writers:
        writers.more(10)
        # When it restarts with an empty volume, the others have no leader or still believe that it leads.
        led = members.list_members(pods.addresses(3), SECONDS).leader_id - 1
        pods.kill(led)
        shutil.rmtree(pods.volume(led))
        pods.start(three, led)
        assert pods.serves(led) == 4
        expected_voters = dict(enumerate(pods.addresses(3), 1))
        expected_voters[4] = expected_voters.pop(led + 1)
        eventually(lambda: pods.voters(3) == expected_voters, "the new node to replace the old node")
        pods.end(led)
        pods.start(three, led)
        assert pods.serves(led) == 4, "the volume determines the node id, not the ordinal"
        writers.more(10)
        writers.stop()
    writers.check()


@pytest.mark.timeout(600)
def test_empty_bootstrap_member_waits_for_the_others(
    helm: str, pods: Pods, start_writers: Callable[..., Any]
) -> None:
    three = pods.install(helm)
    with start_writers(2, ",".join(pods.addresses(3)), pause=0.02) as writers:
        writers.more(10)
        writers.stop()
    for ordinal in range(3):
        pods.end(ordinal)
    shutil.rmtree(pods.volume(0))
    pods.start(three, 0)
    eventually(lambda: "is empty, and is waiting" in pods.log(0).read_text(), "the node to log that it is waiting")
    for ordinal in (1, 2):
        pods.start(three, ordinal)
        pods.serves(ordinal)
    assert pods.serves(0) == 4
    first, second, third = pods.addresses(3)
    eventually(lambda: pods.voters(3) == {2: second, 3: third, 4: first}, "the new node to replace the old node")
    writers.check()


@pytest.mark.timeout(600)
def test_single_bootstrap_member_checks_the_nodes_added_later(helm: str, pods: Pods) -> None:
    one_pod = parse(template(helm, [*PLAINTEXT, *values(replicaCount=1)]))
    pods.start(one_pod, 0)
    assert pods.serves(0) == 1
    three = parse(template(helm, [*PLAINTEXT, *values(replicaCount=3, foundingReplicaCount=1)]))
    for ordinal in (1, 2):
        pods.start(three, ordinal)
        pods.serves(ordinal)
    pods.voters(3)
    pods.kill(0)
    shutil.rmtree(pods.volume(0))
    pods.start(three, 0)
    assert pods.serves(0) == 4
    assert set(pods.voters(3)) == {2, 3, 4}

    for ordinal in range(3):
        pods.end(ordinal)
    reinstalled = parse(
        template(helm, [*PLAINTEXT, "readReplicas.count=1"])
    )  # reinstalled, as if bootstrapped with three nodes
    for ordinal in (0, 1, 2, REPLICA):
        pods.start(reinstalled, ordinal)
    assert [pods.serves(ordinal) for ordinal in (0, 1, 2, REPLICA)] == [4, 2, 3, 5]
    assert set(pods.voters(3, learners=1)) == {2, 3, 4}
    assert "the database is still empty" in pods.do(reinstalled, "test"), "the replica must serve reads"
    assert {admin_status(address).last_tid for address in pods.addresses(3)} == {bytes(8)}


def common_last_tid(pods: Pods) -> str:
    """Return the last tid of all three nodes, or "" if they differ."""
    last = {admin_status(address).last_tid.hex() for address in pods.addresses(3)}
    return last.pop() if len(last) == 1 else ""


@pytest.mark.timeout(600)
def test_release_is_recovered_from_one_volume(helm: str, pods: Pods, start_writers: Callable[..., Any]) -> None:
    """Follows docs/operations/quorum-loss.md with the last pod's volume, as if the others were lost."""
    three = pods.install(helm)
    with start_writers(2, ",".join(pods.addresses(3)), pause=0.02) as writers:
        writers.more(10)
        writers.stop()
    latest = eventually(lambda: common_last_tid(pods), "all pods to catch up")
    for ordinal in range(3):
        pods.end(ordinal)
    shutil.rmtree(pods.volume(0))
    shutil.copytree(pods.volume(2), pods.volume(0))
    status, out, err = raftstorage("recover", f"--dir={pods.volume(0)}/node", "--yes")
    assert status == 0, err
    assert latest in out
    pods.start(three, 0)
    assert pods.serves(0) == 3, "the volume determines the node id, not the ordinal"
    for ordinal in (1, 2):  # the old volumes were not deleted, and together they would be a majority
        pods.start(three, ordinal)
    for ordinal in (1, 2):
        assert pods.running[ordinal].wait(SECONDS) == 5
        pods.running[ordinal].communicate()
        assert "keep the old directory until" in pods.log(ordinal).read_text().splitlines()[-1]
        shutil.rmtree(pods.volume(ordinal))
        pods.start(three, ordinal)
    assert {pods.serves(ordinal) for ordinal in (1, 2)} == {4, 5}
    assert pods.voters(3)[3] == pods.addresses(3)[0]
    writers.check()


@pytest.mark.timeout(600)
def test_accidentally_bootstrapped_database_yields_to_the_cluster(
    helm: str, pods: Pods, start_writers: Callable[..., Any]
) -> None:
    """A pod that does not know of the others bootstraps a new database. The nodes with the data must prevail."""
    one_pod = parse(template(helm, [*PLAINTEXT, *values(replicaCount=1)]))
    pods.start(one_pod, 0)
    pods.serves(0)
    three = parse(template(helm, [*PLAINTEXT, *values(replicaCount=3, foundingReplicaCount=1)]))
    for ordinal in (1, 2):
        pods.start(three, ordinal)
        pods.serves(ordinal)
    pods.voters(3)
    with start_writers(1, ",".join(pods.addresses(3))) as writers:
        writers.more(10)
        writers.stop()
    for ordinal in range(3):
        pods.kill(ordinal)
    shutil.rmtree(pods.volume(0))
    pods.start(one_pod, 0)
    assert pods.serves(0) == 1, "the pod must bootstrap a new, empty database"
    with start_writers(1, pods.addresses(1)[0]) as other_writers:
        other_writers.more(50)  # a longer log than the real cluster's
        other_writers.stop()
    for ordinal in (1, 2):
        pods.start(three, ordinal)
        pods.serves(ordinal)
    writers.check(",".join(pods.addresses(3)[1:]))
    pods.kill(0)
    pods.start(three, 0)
    assert pods.running[0].wait(SECONDS) == 5
    assert "keep the old directory until" in pods.log(0).read_text().splitlines()[-1]
    pods.running[0].communicate()
    shutil.rmtree(pods.volume(0))
    pods.start(three, 0)
    assert pods.serves(0) == 4
    writers.check()
