"""How a node's options determine the security of its port. No port is opened here."""

from __future__ import annotations

import logging
import math
import time
from copy import copy
from pathlib import Path
from unittest.mock import Mock

import pytest
from raftstorage.node.main import EXIT_OPTIONS, main
from raftstorage.node.options import NodeOptions, OptionError
from raftstorage.node.rpc.tls import REVERIFY_SECONDS, Security
from raftstorage.proto.transport.tls import TlsFiles

from tests.support.certificates import DAY, Authority


@pytest.mark.parametrize(
    ("addresses", "is_exposed"),
    [
        ([], False),
        (["--listen=localhost:7441"], False),
        (["--listen=[::1]:7441"], False),
        (["--listen=127.0.0.1:7441", "--advertise=node-1:7441"], False),
        (["--listen=192.0.2.1:7441"], True),
        (["--listen=0.0.0.0:7441", "--advertise=localhost:7441"], True),
        (["--member=2=node-2:7441", "--id=2"], True),
    ],
)
def test_an_exposed_port_needs_tls_or_insecure(tmp_path: Path, addresses: list[str], is_exposed: bool) -> None:
    check = ["--check", f"--dir={tmp_path}/data", "--id=1", "--member=1=127.0.0.1:7441", *addresses]
    assert main(check) == (EXIT_OPTIONS if is_exposed else 0)
    assert main([*check, "--insecure"]) == 0
    assert main([*check, f"--tls={Authority().issue(tmp_path / 'tls', 'peer')}"]) == 0


@pytest.mark.parametrize(
    ("begins", "ends", "ca_ends", "reverify_seconds", "is_verified_again"),
    [
        pytest.param(-1, 30, 30, math.inf, False, id="only an unrelated CA expires"),
        pytest.param(-1, 1, 30, math.inf, True, id="the certificate expires"),
        pytest.param(1, 30, 30, math.inf, True, id="the certificate becomes valid"),
        pytest.param(-1, 30, 1, math.inf, True, id="the CA expires"),
        pytest.param(-1, 30, 30, REVERIFY_SECONDS, True, id="the result is old"),
    ],
)
def test_status_verifies_unchanged_files_again_only_if_the_result_may_differ(
    tmp_path, monkeypatch, begins, ends, ca_ends, reverify_seconds, is_verified_again
):
    """Two days pass. The clock is a mock, and so is the later handshake, because OpenSSL reads the real clock."""
    clock, handshake = Mock(), Mock(return_value="certificate has expired")
    clock.time.return_value = time.time()
    monkeypatch.setattr("raftstorage.node.rpc.tls.time", clock)
    monkeypatch.setattr("raftstorage.node.rpc.tls.REVERIFY_SECONDS", reverify_seconds)
    issuer, unrelated = Authority(ends=ca_ends), Authority("Unrelated", ends=1)
    directory = issuer.issue(tmp_path, "peer", begins=begins, ends=ends, trusts=(issuer, unrelated))
    security = Security(TlsFiles.from_directory(directory), host="localhost", has_peers=True)
    monkeypatch.setattr("raftstorage.proto.transport.tls.verify_in_memory", handshake)
    assert len(security.problems()) == (begins > 0) and not handshake.called
    clock.time.return_value += 2 * DAY.total_seconds()
    for _ in range(3):
        assert any("has expired" in each for each in security.problems()) == is_verified_again
    assert handshake.call_count == is_verified_again


def test_options_that_need_tls(tmp_path: Path) -> None:
    for more in ({"tokens": tmp_path}, {"metrics_tls": True, "metrics": "127.0.0.1:0"}):
        with pytest.raises(OptionError, match="--tls"):
            NodeOptions(0, tmp_path, listen="127.0.0.1:1", alone=True, **more)


@pytest.mark.integration
def test_a_node_without_its_tls_files_does_not_start(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("handlers", "level"):  # `main` redirects all logging to its own stderr
        monkeypatch.setattr(logging.getLogger(), name, copy(getattr(logging.getLogger(), name)))
    argv = [
        "--dir",
        str(tmp_path / "data"),
        "--alone",
        "--listen",
        "127.0.0.1:7441",
        "--tls",
        str(tmp_path / "none"),
    ]
    assert main(argv) == EXIT_OPTIONS
    assert "none is not a directory with tls.crt, tls.key and ca.crt" in capsys.readouterr().err
    assert not (tmp_path / "data").exists()
