"""The release checklist's tiny run covers every benchmark."""

from __future__ import annotations

from pathlib import Path

from tests.bench import smoke


def test_every_benchmark_has_a_tiny_run() -> None:
    programs = [path for path in Path(smoke.__file__).parent.glob("*.py") if "    run(main)\n" in path.read_text()]
    names = {path.stem for path in programs} - {"smoke"}
    assert names
    assert names <= {*smoke.BENCHMARKS, *smoke.PLONE_BENCHMARKS}
