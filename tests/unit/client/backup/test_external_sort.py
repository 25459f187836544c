"""Tests of the sort that builds the indexes of large segments."""

from raftstorage.client.backup import external_sort


def test_spilled_runs_are_merged_without_loss(monkeypatch, rng):
    monkeypatch.setattr(external_sort, "SORT_RUN_ENTRIES", 7)
    monkeypatch.setattr(external_sort, "_RUN_READ_BYTES", 100)
    entries = [rng.randbytes(40) for _ in range(30)] * 2
    sorter = external_sort.ExternalSorter(40)
    for entry in entries:
        sorter.add(entry)
        sorter.spill_if_full()
    assert len(sorter) == len(entries)
    assert list(sorter) == sorted(entries)
