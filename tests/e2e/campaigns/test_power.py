"""The campaign's check notices each kind of loss, and its plan and results allow a run to be resumed."""

import itertools
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest
import ZODB
from ZODB.FileStorage import FileStorage

from tests.campaigns.power.oracle import (
    Loss,
    check_commits,
    check_joint_commits,
    check_reversal,
    commit_next,
    overwrite_contents,
)
from tests.campaigns.power.plan import KINDS, Cut, plan_cuts
from tests.campaigns.power.results import append_result, find_outcomes, format_summary, read_results

FILE_SYSTEMS = ["ext4", "xfs"]


def get_blob_file(root):
    return Path(root["items"][2]["blobs"][0].committed())


def truncate_blob(root):
    (file := get_blob_file(root)).chmod(0o600)
    file.write_bytes(file.read_bytes()[:-1])


DAMAGE = {
    "missing commit": lambda root, commits: root["items"].pop(2),
    "other tid": lambda root, commits: commits.append(commits[0]._replace(tid=commits[1].tid)),
    "half of an unacknowledged commit": lambda root, commits: (commits.pop(), root["items"].pop(3)),
    "changed record": lambda root, commits: root["items"][2]["records"][0].update(data=b""),
    "missing blob": lambda root, commits: (get_blob_file(root).unlink(), root._p_jar.cacheMinimize()),
    "truncated blob": lambda root, commits: truncate_blob(root),
}


def open_database(directory):
    return closing(ZODB.DB(FileStorage(str(directory / "Data.fs"), blob_dir=str(directory / "blobs"))))


@pytest.mark.parametrize("damage", DAMAGE)
def test_check_notices(tmp_path, damage):
    with open_database(tmp_path) as db, db.transaction() as connection:
        commits = [commit_next([connection], "blobs") for _ in range(3)]
        root = connection.root()
        check_commits(root, commits, is_exact=True)
        check_commits(root, commits[:2])
        with pytest.raises(Loss):
            check_commits(root, commits[:2], is_exact=True)
        DAMAGE[damage](root, commits)
        with pytest.raises(Loss):
            check_commits(root, commits)


def test_check_notices_a_joint_commit_in_only_one_database():
    with closing(ZODB.DB(None)) as first, closing(ZODB.DB(None)) as second:
        connections = [first.open(), second.open()]
        roots = [each.root() for each in connections]
        commit_next(connections, "small")
        check_joint_commits(roots, [])
        commit_next(connections[:1], "small")
        with pytest.raises(Loss, match="only some"):
            check_joint_commits(roots, [])


def test_check_notices_a_lost_overwrite_and_a_partial_or_wrong_reversal(tmp_path):
    with open_database(tmp_path) as db, db.transaction() as connection:
        commits, root = [commit_next([connection], "blobs")], connection.root()
        tid = overwrite_contents(connection)
        assert not check_reversal(root, commits, tid)
        with pytest.raises(Loss, match="is lost"):
            check_reversal(root, commits, b"\xff" * 8)
        with pytest.raises(Loss, match="wrong contents"):
            check_reversal(root, commits, commits[0].tid)
        with connection.transaction_manager:
            root["items"][1]["records"][0]["data"] = b"restored"
        with pytest.raises(Loss, match="partly"):
            check_reversal(root, commits, tid)


def test_plan_begins_with_every_kind_and_follows_the_shares():
    pairs = list(itertools.product(KINDS, FILE_SYSTEMS))
    short, long = (
        plan_cuts(count, KINDS, FILE_SYSTEMS)
        for count in (len(pairs), sum(KINDS[kind].share for kind, _ in pairs))
    )
    assert short == long[: len(short)] == [Cut(*pair, 0) for pair in pairs]
    assert Counter(cut[:2] for cut in set(long)) == {pair: KINDS[pair[0]].share for pair in pairs}


def test_only_conclusive_cuts_are_finished_and_only_running_commands_count_as_interrupted(tmp_path):
    path = tmp_path / "results"
    rows = [("held", True), ("held", False), ("lost", True), ("timeout", True), ("void", True)]
    for number, (outcome, interrupted) in enumerate(rows):
        result = {"seed": 1, "kind": "pack", "file_system": "xfs", "number": number, "outcome": outcome}
        append_result(path, result | {"interrupted": interrupted, "cpu_seconds": number, "wall_seconds": 3})
    results = read_results(path)
    assert find_outcomes(results, 1) == {Cut("pack", "xfs", number): rows[number][0] for number in range(4)}
    assert find_outcomes(results, 2) == {}
    assert " ".join(format_summary(results).splitlines()[1].split()) == "pack xfs 2 1 1 0 1 1 2.0 3.0"
