import asyncio

import pytest
from raftstorage.node.integrity.check_process import check_files

from tests.unit.node.integrity.site import Site


@pytest.fixture
def site(request, monkeypatch):
    """A `Site` on the fixture `nodes`. To save time, the checks run in threads instead of processes."""
    monkeypatch.setattr("raftstorage.node.node.run_check", lambda check: asyncio.to_thread(check_files, check))
    return Site(request.getfixturevalue("nodes"))
