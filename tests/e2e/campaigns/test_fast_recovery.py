"""The fast recovery's steps also work for a backup directory and offloaded blobs."""

from __future__ import annotations

import pytest

from tests.campaigns.fast_recovery import systemd
from tests.campaigns.systemd.local import SFTP_SERVER, LocalMachines
from tests.support.commands import install_forking_command


@pytest.mark.thorough
@pytest.mark.skipif(not SFTP_SERVER.exists(), reason="OpenSSH's sftp-server is not installed")
def test_a_site_with_a_blob_store_recovers_from_a_backup_directory(tmp_path, disk_directory, monkeypatch):
    monkeypatch.setenv("PATH", install_forking_command(disk_directory / "bin"))
    with LocalMachines(tmp_path, systemd.MACHINES) as machines:
        systemd.recover(machines, 2000, 'blob-store = "/mnt/raftstorage/blobs"\noffload-after = "1s"\n')
    assert any((tmp_path / "shared/blobs-secondary").iterdir())
