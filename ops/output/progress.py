"""Progress bars. A bar is drawn on standard error only if that is a terminal, and is erased when it completes."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, ClassVar, TypeVar

from raftstorage.ops.output.terminal import create_console
from raftstorage.ops.supervision import report_progress
from rich.console import Console
from rich.progress import (
    BarColumn,
    DownloadColumn,
    MofNCompleteColumn,
    Progress,
    ProgressColumn,
    TaskID,
    TextColumn,
    TimeElapsedColumn,
    TimeRemainingColumn,
    TransferSpeedColumn,
)

#: Redrawing takes CPU time away from the command, and from the systems that `bench` and `drill` measure.
REFRESHES_PER_SECOND = 2
#: `count_items` reports after this many items, because a report costs more than most items do.
ITEMS_PER_REPORT = 1000

Item = TypeVar("Item")


class TerminalProgress(Progress):
    """A display with a title, a bar and `columns` for each task. It writes nothing to a pipe or a file.

    Every update is also reported to the node that supervises the command. A display that is started within another
    hides the outer display until it stops. Only the main thread's displays are drawn.
    """

    _started: ClassVar[list[TerminalProgress]] = []

    def __init__(self, *columns: ProgressColumn, console: Console | None = None) -> None:
        console = console or create_console(stderr=True)
        super().__init__(
            TextColumn("{task.description}", markup=False),
            BarColumn(),
            *columns,
            TimeElapsedColumn(),
            console=console,
            transient=True,
            refresh_per_second=REFRESHES_PER_SECOND,
            redirect_stdout=create_console().is_terminal,  # Output to a pipe must not move to standard error.
            disable=not console.is_terminal or threading.current_thread() is not threading.main_thread(),
        )

    def start(self) -> None:
        if not self.disable:
            if self._started:
                self._started[-1].live.stop()
            self._started.append(self)
            super().start()

    def stop(self) -> None:
        if self in self._started:
            self._started.remove(self)
            super().stop()
            if self._started:
                self._started[-1].live.start(refresh=True)

    def update(self, task_id: TaskID, **changes: Any) -> None:
        report_progress()
        super().update(task_id, **changes)

    def advance(self, task_id: TaskID, advance: float = 1) -> None:
        report_progress()
        super().advance(task_id, advance)


@contextmanager
def track_bytes(title: str, total: int | None) -> Iterator[Callable[[int], object]]:
    """Show a bar, and yield a function that advances it by a byte count. `total` is an estimate or None."""
    columns = DownloadColumn(), TransferSpeedColumn(), TimeRemainingColumn()
    with TerminalProgress(*columns) as progress:
        task = progress.add_task(title, total=total)
        yield lambda count: progress.advance(task, count)


@contextmanager
def track_count(title: str, unit: str) -> Iterator[Callable[[int, int], object]]:
    """Show a bar, and yield a function that sets the number of completed items and their total."""
    columns = MofNCompleteColumn(), TextColumn(unit), TimeRemainingColumn()
    with TerminalProgress(*columns) as progress:
        task = progress.add_task(title, total=None)
        yield lambda done, total: progress.update(task, completed=done, total=total)


@contextmanager
def track_items(title: str, unit: str, total: int) -> Iterator[Callable[[], object]]:
    """Show a bar, and yield a function that advances it by one item. The bar stops at `total`."""
    with track_count(title, unit) as update:
        update(0, total)
        done = itertools.count(1)
        yield lambda: update(min(next(done), total), total)


@contextmanager
def count_items(
    title: str, unit: str, items: Iterable[Item], total: int | None = None
) -> Iterator[Iterator[Item]]:
    """Show a bar, and yield an iterator over `items` that advances it. This suits millions of quick items."""
    with TerminalProgress(MofNCompleteColumn(), TextColumn(unit), TimeRemainingColumn()) as progress:
        task = progress.add_task(title, total=total)

        def iterate() -> Iterator[Item]:
            for done, item in enumerate(items, 1):
                yield item
                if not done % ITEMS_PER_REPORT:
                    progress.update(task, completed=done)

        yield iterate()
