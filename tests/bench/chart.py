"""Draws the chart on the manual's performance page from the table on that page.

    python -m tests.bench.chart

Requires matplotlib, which the `drill` extra installs.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

DOCS = Path(__file__).parents[2] / "docs"
PAGE = DOCS / "concepts/performance.md"
FIGURE = DOCS / "figures/performance.svg"
#: A row that `raftstorage bench --markdown` writes: job, clients, RaftStorage's rate, and the other systems'
#: cells.
ROW = re.compile(r"^\| (.+?) \| (\d+) \| [\d,]+ ((?:\| [\d,]+ \| \d+\.\d+ )+)\|$", re.MULTILINE)
#: The other systems, in the order of their columns. Each has a rate and a ratio.
SYSTEMS = ("ZEO", "RelStorage")

#: Ratios by number of clients and job.
Ratios = dict[int, dict[str, float]]


def read_ratios(page: str) -> dict[str, Ratios]:
    """Return the ratios in the page's table, by the system that they compare with."""
    ratios: dict[str, Ratios] = {}
    for job, clients, cells in ROW.findall(page):
        for system, ratio in zip(SYSTEMS, cells.split("|")[2::2], strict=False):
            ratios.setdefault(system, {}).setdefault(int(clients), {})[job] = float(ratio)
    return ratios


def draw_bars(axes: Any, system: str, ratios: Ratios) -> None:
    """Draw one group of bars per job."""
    from matplotlib import colormaps

    jobs = list(next(iter(ratios.values())))
    width = 0.8 / len(ratios)
    for number, (clients, by_job) in enumerate(ratios.items()):
        bars = axes.bar(
            [position - 0.4 + (number + 0.5) * width for position in range(len(jobs))],
            [by_job[job] for job in jobs],
            width,
            label="1 client" if clients == 1 else f"{clients} clients",
            color=colormaps["Blues"](0.2 + 0.7 * (number + 1) / len(ratios)),
        )
        axes.bar_label(bars, fmt="%.2f", fontsize=9, padding=2, bbox={"color": "white", "pad": 0})
    axes.axhline(1, color="dimgray", linestyle="--", linewidth=1, zorder=0.5, label=f"as fast as {system}")
    axes.set_xticks(range(len(jobs)), jobs)
    axes.set_ylabel(f"throughput relative to {system}")
    axes.margins(y=0.25)
    axes.yaxis.set_major_formatter("{x:g}\N{MULTIPLICATION SIGN}")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, ncols=4, loc="upper right")


def draw_chart(ratios: dict[str, Ratios], path: Path) -> None:
    """Write a bar chart for each system to `path`."""
    import matplotlib
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8.2, 3.2 * len(ratios)), layout="constrained")
    for number, (system, of_system) in enumerate(ratios.items(), 1):
        draw_bars(figure.add_subplot(len(ratios), 1, number), system, of_system)
    # Keep text as text, and make the output reproducible.
    with matplotlib.rc_context({"svg.fonttype": "none", "svg.hashsalt": "raftstorage"}):
        figure.savefig(path, metadata={"Date": None})


if __name__ == "__main__":
    draw_chart(read_ratios(PAGE.read_text()), FIGURE)
