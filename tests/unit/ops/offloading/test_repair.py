"""A repair overwrites an object only with a verified copy."""

import pytest

from tests.support.offloading import run

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("pattern", ["blobs/*/*", "segments/*"])
def test_a_corrupt_backup_overwrites_nothing(site, tmp_path, pattern):
    site.offload()
    run("backup", backup := tmp_path / "backup", "--cluster", site.addresses)
    for path in backup.glob(pattern):
        path.write_bytes(bytes(path.stat().st_size))
    site.objects()[0].write_bytes(b"what is left")
    before = site.files()
    assert "another backup is needed for 1 object" in site.blobs("repair", "--backup", backup, status=1)
    assert site.files() == before
