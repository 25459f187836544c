"""Commands for a local machine reach its mocks and its directory, never the real programs and paths."""

from __future__ import annotations

import pytest

from tests.campaigns.systemd.local import LocalMachines
from tests.campaigns.systemd.machines import CampaignError


def test_commands_on_a_node_use_the_mocks_and_stop_at_a_failure(tmp_path):
    with LocalMachines(tmp_path, [1]) as machines:
        # `type` runs nothing, so this test is harmless if it fails.
        assert machines.run_on(1, "type -t systemctl systemd-run runuser chown ssh").split() == ["function"] * 5
        assert machines.run_on(1, "echo '/etc/raftstorage'") == f"{tmp_path}/node-1/etc/raftstorage"
        with pytest.raises(CampaignError):
            machines.run_on(1, "false\ntrue")
