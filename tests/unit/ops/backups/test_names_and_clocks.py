"""The time of a rename comes from the same clock as the tids, so a wrong clock puts both in doubt."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

import pytest
from raftstorage.client import open as open_database
from raftstorage.client.backup.manifest import NoSuchMoment
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.ops.backups.restore_targets import select_all, select_one

from tests.unit.ops.retention_year import HOUR, Site

pytestmark = pytest.mark.integration


def test_a_name_is_refused_within_the_clock_error_of_a_rename(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Site(tmp_path, monkeypatch, has_jobs=False) as site:
        catalog = Catalog(site.nodes.addresses)
        ids = {each.name: each.id for each in catalog.create("staging").databases}
        open_database(f"{site.nodes.addresses}/staging").close()
        site.commit()
        site.run_upkeep()
        site.advance(10 * HOUR)
        site.real += 2 * HOUR  # the clock has fallen behind
        renamed = site.real
        catalog.rename("shop", "old")
        catalog.rename("staging", "shop")
        site.advance(5 * HOUR)
        site.advance(2 * HOUR, "jump")
        site.advance(5 * HOUR)
        site.commit()
        site.run_upkeep()

    def at(hours: float) -> str:
        return datetime.fromtimestamp(renamed + hours * HOUR, UTC).isoformat()

    location = str(site.backup)
    with pytest.raises(NoSuchMoment, match="a clock was wrong") as refusal:
        select_one(location, "shop", at(-1))
    assert ids["shop"] in str(refusal.value)
    with pytest.raises(NoSuchMoment):
        select_all(location, at(-1))
    for name, hours, expected in ("shop", -5, "shop"), (ids["shop"], -1, "shop"), ("shop", 3, "staging"):
        assert select_one(location, name, at(hours)).archive.store.name.endswith(ids[expected])
