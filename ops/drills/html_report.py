"""A drill's report as a self-contained HTML page. Its plots require matplotlib (the `drill` extra)."""

from __future__ import annotations

import io
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from jinja2 import Environment, PackageLoader, StrictUndefined
from raftstorage.ops.drills import soak_plot
from raftstorage.ops.drills.results import Outcome, failure_details, statistics
from raftstorage.ops.drills.soak_report import windowed_series

if TYPE_CHECKING:
    from matplotlib.figure import Figure

#: Each plotted point summarises one window of time.
_MAX_WINDOWS, _MIN_WINDOW_SECONDS = 150, 0.25
#: Grey is legible on both the light and the dark page background.
_GREY, _RED = "#808080", "#e5484d"


def render_report(outcome: Outcome) -> str:
    """Render the report, without plots if matplotlib is missing.

    The template escapes all text that comes from `outcome`.
    """
    environment = Environment(
        loader=PackageLoader("raftstorage.ops.drills"), autoescape=True, undefined=StrictUndefined
    )
    return environment.get_template("report.html").render(
        outcome=outcome,
        problems=(*outcome.failures, *failure_details(outcome)),
        plots=_render_plots(outcome) if soak_plot.is_available() else None,
        figures=statistics(outcome),
        faults=zip(outcome.faults, outcome.commits.gaps, outcome.read_gaps, strict=True) if outcome.faults else (),
        now=datetime.now(UTC),
    )


def _render_plots(outcome: Outcome) -> str:
    """Return an <svg> element that plots throughput and latency. It contains no text from `outcome`."""
    import matplotlib as mpl

    svg = io.StringIO()
    with mpl.rc_context(
        {
            "svg.fonttype": "none",
            "text.color": _GREY,
            "axes.edgecolor": _GREY,
            "axes.labelcolor": _GREY,
            "xtick.color": _GREY,
            "ytick.color": _GREY,
        }
    ):
        metadata = dict.fromkeys(("Creator", "Date", "Format", "Type"))  # None omits the entry
        _draw_plots(outcome).savefig(svg, format="svg", transparent=True, metadata=metadata)
    document = svg.getvalue()
    return document[document.index("<svg") :]  # without the XML prologue


def _draw_plots(outcome: Outcome) -> Figure:
    from matplotlib.figure import Figure

    seconds = max(_MIN_WINDOW_SECONDS, outcome.commits.seconds / _MAX_WINDOWS)
    commit_rate, commit_median, commit_p99 = windowed_series(outcome.acks, seconds)
    read_rate, read_median, read_p99 = windowed_series(outcome.reads, seconds)
    panels = (
        ("Throughput per second", 1, {"commits": commit_rate, "reads": read_rate}),
        ("Commit latency, ms", 1000, {"median": commit_median, "p99": commit_p99}),
        ("Read latency, ms", 1000, {"median": read_median, "p99": read_p99}),
    )
    figure = Figure(figsize=(11, 8), layout="constrained")
    for row, (title, scale, lines) in enumerate(panels):
        axes = figure.add_subplot(len(panels), 1, row + 1)
        for label, series in lines.items():
            points = series.points()
            times, values = [at - outcome.begun for at, _ in points], [value * scale for _, value in points]
            axes.plot(times, values, label=label, gid=f"series-{row}-{label}")
        for number, fault in enumerate(outcome.faults):
            start, healed, recovered = (at - outcome.begun for at in (fault.begun, fault.healed, fault.recovered))
            axes.axvspan(start, healed, color=_RED, alpha=0.25, gid=f"fault-{row}-{number}")
            axes.axvspan(healed, recovered, color=_RED, alpha=0.08, gid=f"recovery-{row}-{number}")
        axes.set_title(title, loc="left")
        axes.set(xlabel="seconds", xlim=(0, outcome.commits.seconds or 1.0), ylim=(0, None))
        axes.legend(frameon=False)
    return figure
