"""How a node's options determine the security of its port. No port is opened here."""

from __future__ import annotations

import logging
from copy import copy
from pathlib import Path

import pytest
from raftstorage.node.main import EXIT_OPTIONS, main
from raftstorage.node.options import NodeOptions, OptionError
from raftstorage.node.rpc.tls import EXPOSED_PORT_WARNING, Security


@pytest.mark.parametrize(
    ("address", "insecure", "problems"),
    [
        ("127.0.0.1:7441", False, []),
        ("localhost:7441", False, []),
        ("[::1]:7441", False, []),
        ("10.0.0.1:7441", False, [EXPOSED_PORT_WARNING]),
        ("node-1:7441", False, [EXPOSED_PORT_WARNING]),
        ("10.0.0.1:7441", True, []),
    ],
)
def test_an_unintentionally_exposed_port_is_reported(
    tmp_path: Path, address: str, insecure: bool, problems: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    security = Security.from_options(NodeOptions(0, tmp_path, listen=address, alone=True, insecure=insecure))
    assert (security.problems(), security.access) == (problems, None)
    assert [each.getMessage() for each in caplog.records] == problems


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
