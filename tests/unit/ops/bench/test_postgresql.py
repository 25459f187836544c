"""The benchmark says why it cannot use PostgreSQL. `tests/bench/test_bench.py` runs the real server."""

from __future__ import annotations

from pathlib import Path

import pytest
from raftstorage.ops.bench import postgresql

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(("has_driver", "reason"), [(False, "pip install"), (True, "cannot run")])
def test_an_incomplete_installation_is_reported_and_leaves_no_files(
    has_driver: bool, reason: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgresql, "_find_programs", lambda: tmp_path / "missing")
    monkeypatch.setattr(postgresql, "find_spec", lambda name: has_driver)
    with pytest.raises(postgresql.PostgresqlUnavailable, match=reason), postgresql.postgresql_server(tmp_path):
        pytest.fail("a server was started")
    assert list(tmp_path.iterdir()) == []
