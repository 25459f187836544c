"""`raftstorage bench`: options and output. The measurements are in `ops.bench`."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Annotated

import typer
from raftstorage.ops.arguments.options import JsonOption, duration_option, report_file_option
from raftstorage.ops.bench import runner
from raftstorage.ops.output.terminal import cli_command, create_console, echo, print_json


@cli_command
def bench(
    seconds: Annotated[float, duration_option("Duration of each measurement.", minimum=0.2)] = 3.0,
    rounds: Annotated[
        int, typer.Option(min=1, help="Number of rounds. Each round measures all systems in turn.")
    ] = 3,
    clients: Annotated[
        str, typer.Option(help="Comma-separated numbers of client processes to measure with, each at most 8.")
    ] = "1,4,8",
    as_json: JsonOption = False,
    markdown: Annotated[
        Path | None, report_file_option("Also write the results to this file as a Markdown table.", hidden=True)
    ] = None,
) -> None:
    """Measure commits, cold loads and blobs, side by side with ZEO on this machine.

    Three nodes are compared with one ZEO server, which does not replicate. All share this machine's cores and disk
    with their clients. If PostgreSQL, RelStorage and psycopg2 are installed, RelStorage is measured too, with
    history and a synchronous standby.

    The data is written to the temporary directory; set TMPDIR to measure another disk.
    """
    try:
        numbers = tuple(int(number) for number in clients.split(","))
    except ValueError:
        raise ValueError(f"invalid --clients {clients!r}: give numbers and commas, such as 1,4,8") from None
    result = runner.run(seconds=seconds, rounds=rounds, log=partial(echo, err=True), clients=numbers)
    if markdown is not None:
        runner.write_markdown(result, markdown)
    if as_json:
        print_json(result.as_json())
    else:
        runner.print_result(result, create_console())
