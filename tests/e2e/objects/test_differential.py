"""A short run of the differential test. `python -m tests.campaigns.differential` runs it for an hour."""

import pytest
from raftstorage.ops.local import LocalCluster

from tests.campaigns.differential.__main__ import run


@pytest.mark.thorough
def test_collections_agree_with_sqlite(tmp_path, seed):
    with LocalCluster(1, tmp_path / "cluster") as cluster:
        counts = run(f"raftstorage://{cluster.addresses}", tmp_path, seconds=30, writers=2, seed=seed)
    assert counts["commits"]
    assert counts["verifications"]
