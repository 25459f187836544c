"""Tests of the benchmark's result table: its ratios, and updating the table in a Markdown file."""

from __future__ import annotations

from pathlib import Path

from raftstorage.ops.bench.runner import Result, Row, as_markdown, sync_latencies, write_markdown


def result(rate: float = 50.0) -> Result:
    rows = [Row("commit 1 object", 1, [rate, 200.0, 90.0], [100.0, 100.0, 100.0])]
    return Result(3.0, 3, rows, [0.001] * 99 + [0.009])


def test_the_ratio_follows_from_the_rates_in_its_row() -> None:
    row = Row("job", 1, [100.0, 200.0, 900.0], [400.0, 100.0, 500.0])  # the median of the rounds' ratios is 1.8
    assert "| job | 1 | 200 | 400 | 0.50 |" in as_markdown(Result(3.0, 3, [row], [0.001]))


def test_json_includes_the_disk_latency() -> None:
    value = result().as_json()
    assert value["fdatasync_ms"] == {"p50": 1.0, "p99": 1.0}
    assert value["rows"][0]["raftstorage_per_second"] == [50.0, 200.0, 90.0]


def test_relstorage_has_columns_only_if_it_was_measured() -> None:
    import relstorage  # noqa: F401 - a quick run skips the test here

    both = result()
    assert both.as_json()["rows"][0]["relstorage_ratio"] is None
    assert "| commit 1 object | 1 | 90 | 100 | 0.90 |\n" in as_markdown(both)
    assert "RelStorage" not in as_markdown(both)
    both.postgresql, both.rows[0].relstorage = "15.1", [25.0, 50.0, 30.0]
    assert both.as_json()["rows"][0]["relstorage_ratio"] == 3.0
    assert "PostgreSQL servers | ratio |\n|---|--:|--:|--:|--:|--:|--:|\n" in as_markdown(both)
    assert "| 90 | 100 | 0.90 | 30 | 3.00 |\n" in as_markdown(both)


def test_markdown_replaces_its_own_table_only(tmp_path: Path) -> None:
    path = tmp_path / "performance.md"
    path.write_text("# Performance\n\nWords before.\n")
    write_markdown(result(), path)
    path.write_text(path.read_text() + "\nWords after.\n")
    first = path.read_text()
    write_markdown(result(80.0), path)
    second = path.read_text()
    assert second == first
    changed = result()
    changed.rows[0].raftstorage[:] = [500.0] * 3
    write_markdown(changed, path)
    third = path.read_text()
    assert "| 5.00 |" in third
    assert "| 0.90 |" not in third
    assert third.startswith("# Performance\n\nWords before.\n")
    assert third.endswith("\nWords after.\n")
    assert third.count("| commit 1 object |") == 1


def test_markdown_creates_a_missing_file(tmp_path: Path) -> None:
    path = tmp_path / "new.md"
    write_markdown(result(), path)
    assert as_markdown(result()) in path.read_text()


def test_sync_latencies_are_measured_and_leave_no_files(tmp_path: Path) -> None:
    latencies = sync_latencies(tmp_path, 5)
    assert len(latencies) == 5
    assert all(latency > 0 for latency in latencies)
    assert list(tmp_path.iterdir()) == []
