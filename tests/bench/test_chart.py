"""The published ratios follow from their rows, and the performance page's chart shows them."""

from __future__ import annotations

import re

from raftstorage.ops.bench.runner import JOBS

from tests.bench.chart import DOCS, FIGURE, PAGE, read_ratios

NUMBER = re.compile(r"[\d,]+(?:\.(\d+))?")


def read_bounds(cell: str) -> tuple[float, float]:
    """Return the range of the values that are rounded to the number at the start of a cell."""
    number = NUMBER.match(cell)
    assert number, cell
    value, error = float(number[0].replace(",", "")), 0.5 / 10 ** len(number[1] or "")
    return value - error, value + error


def check_ratios(page: str) -> list[bool]:
    """Return whether each cell of a "ratio" column is RaftStorage's figure divided by the cell before it."""
    results = []
    for table in re.findall(r"(?:^\|.+\n)+", page, re.MULTILINE):
        headings, _, *rows = ([cell.strip() for cell in line.split("|")] for line in table.splitlines())
        for column in (index for index, heading in enumerate(headings) if heading.lower() == "ratio"):
            ours = next(index for index, heading in enumerate(headings) if heading.startswith("RaftStorage"))
            for row in rows:
                one, other, ratio = (read_bounds(row[index]) for index in (ours, column - 1, column))
                results.append(one[0] / other[1] <= ratio[1] and ratio[0] <= one[1] / other[0])
    return results


def test_published_ratios_follow_from_their_rows() -> None:
    results = {page: check_ratios(page.read_text()) for page in DOCS.rglob("*.md")}
    assert len(results[PAGE]) >= len(JOBS)
    assert [page.name for page, checked in results.items() if not all(checked)] == []


def test_a_ratio_that_differs_from_its_row_is_detected() -> None:
    page = "| RaftStorage | ZEO | ratio |\n|--|--|--|\n| 342 | 609 | 0.66 |\n| 5,799 | 3,951 | 1.47 |\n"
    assert check_ratios(page) == [False, True]


def test_chart_shows_the_ratios_of_the_table() -> None:
    tables = read_ratios(PAGE.read_text()).values()
    expected = [f"{by_job[job]:.2f}" for ratios in tables for by_job in ratios.values() for job, _ in JOBS]
    assert expected
    assert re.findall(r">(\d+\.\d\d)</text>", FIGURE.read_text()) == expected, (
        "the chart is out of date: run `python -m tests.bench.chart`"
    )


def test_the_ratios_of_both_systems_are_read() -> None:
    page = "| cold load | 8 | 4,533 | 4,070 | 1.11 | 9,066 | 0.50 |"
    assert read_ratios(page) == {"ZEO": {8: {"cold load": 1.11}}, "RelStorage": {8: {"cold load": 0.5}}}
