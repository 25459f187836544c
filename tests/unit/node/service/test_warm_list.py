"""Ranking, ageing, pacing and saving of warm lists."""

from __future__ import annotations

import asyncio

from raftstorage.node.service.reads.warm_list import MAX_COUNTED_OIDS, WarmList, WarmListFiles
from raftstorage.proto import MAX_WARM_OIDS


def join(numbers):
    return b"".join(number.to_bytes(8) for number in numbers)


def reported(*reports):
    warm_list = WarmList()
    for numbers in reports:
        warm_list.count_report(join(numbers))
    return warm_list


def block(number):
    return range(number * MAX_WARM_OIDS, (number + 1) * MAX_WARM_OIDS)


def test_most_reported_objects_come_first():
    assert reported([9, 1, 1, 1, 5], [5, 2]).schedule_warm_up(0).oids == join([5, 9, 1, 2])
    assert reported(*[[1]] * 600).schedule_warm_up(0).oids == join([1])


def test_batch_jobs_do_not_displace_the_objects_of_workers():
    warm_list = reported(block(0), block(0), block(1), block(2), block(3))
    assert warm_list.schedule_warm_up(0).oids == join(block(0))
    assert len(warm_list.state) == 9 * MAX_COUNTED_OIDS


def test_full_list_follows_a_change_of_the_application():
    warm_list = reported(*[block(0), block(1)] * 6, *[block(2)] * 24)
    assert warm_list.schedule_warm_up(0).oids == join(block(2))


def test_clients_that_start_together_take_turns():
    warm_list = reported(range(4000))
    assert [warm_list.schedule_warm_up(5).delay_ms for _ in range(50)] == list(range(0, 10_000, 200))
    assert not [warm_list.schedule_warm_up(5) for _ in range(300)][-1].oids
    assert warm_list.schedule_warm_up(70).delay_ms == 0


def test_corrupt_files_are_ignored_and_those_of_dropped_databases_removed(tmp_path):
    lists = {name: reported([1, 2]) for name in ("intact", "corrupt", "d" * 32)}
    (tmp_path / "notes").touch()
    files = WarmListFiles(tmp_path, lambda: lists)
    asyncio.run(files.save())
    state = lists.pop("d" * 32).state
    asyncio.run(files.save())
    (tmp_path / "corrupt").write_bytes((tmp_path / "corrupt").read_bytes()[:-1])
    lists = {name: WarmList() for name in ("intact", "corrupt", "d" * 32)}
    WarmListFiles(tmp_path, lambda: lists).restore()
    assert [each.state for each in lists.values()] == [state, b"", b""]
    assert (tmp_path / "notes").exists()


def test_disk_error_is_only_logged(tmp_path, caplog):
    asyncio.run(WarmListFiles(tmp_path / "missing" / "warm", lambda: {"shop": reported([1])}).save())
    assert "failed to save the warm lists" in caplog.text


def test_small_reports_are_merged_only_when_the_list_is_saved(tmp_path):
    warm_list = reported(block(0), *[[7]] * 300)
    assert warm_list.schedule_warm_up(0).oids == join(block(0))
    warm_list.count_report(join([5]))
    asyncio.run(WarmListFiles(tmp_path, lambda: {"shop": warm_list}).save())
    assert (tmp_path / "shop").read_bytes()[4:].startswith(join([7, 5]))
    assert warm_list.schedule_warm_up(0).oids.startswith(join([7, 5, 0]))
