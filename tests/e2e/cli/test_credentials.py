"""Commands on a cluster with TLS: certificates and tokens from `raftstorage certs`, given in a URI."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from raftstorage.ops.local import LocalCluster

from tests.support.commands import run_command


def run_json(*arguments: str) -> Any:
    done = run_command(*arguments, "--json", timeout=60)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def test_credentials_in_a_uri_reach_only_their_database(
    start_cluster: Callable[..., LocalCluster], tmp_path: Path
) -> None:
    certs, tokens, secret = tmp_path / "certs", tmp_path / "tokens", tmp_path / "secret"
    assert run_json("certs", "init", "--dir", str(certs))["authority"] == 1
    for name, role in (("node", "peer"), ("operator", "operator"), ("shop", "writer/shop")):
        assert run_json("certs", "issue", name, "--role", role, "--dir", str(certs))["certificates"][0][
            "roles"
        ] == [role]
    secret.write_text(run_json("certs", "token", "audit", "--role", "reader/blog", "--file", str(tokens))["token"])
    (trust := tmp_path / "trust").mkdir()
    (trust / "ca.crt").write_bytes((certs / "node" / "ca.crt").read_bytes())
    nodes = start_cluster(nodes=1, tls=certs / "node", tokens=str(tokens)).addresses
    run_json("database", "create", "shop", "blog", "--cluster", nodes, "--tls", str(certs / "operator"))

    for own, other, options in (
        ("shop", "blog", f"tls={certs / 'shop'}"),
        ("blog", "shop", f"tls={trust}&token_file={secret}"),
    ):
        listed = run_json("database", "list", f"raftstorage://{nodes}?{options}")["databases"]
        assert [each["name"] for each in listed] == [own]
        for name in (own, other, "1"):
            done = run_command("log", f"raftstorage://{nodes}/{name}?{options}", timeout=60)
            assert done.returncode == (0 if name == own else 1), done.stderr
    tenant = "--cluster", nodes, "--tls", str(certs / "shop")
    assert list(run_json("pack", "--days=0", "--all", *tenant)["databases"]) == ["shop"]
    refused = run_command("database", "drop", "shop", "--yes", *tenant, timeout=60)
    assert (refused.returncode, "requires the role operator" in refused.stderr) == (1, True)
    in_place = "restore", str(tmp_path / "backup"), "--in-place", "--cluster", f"{nodes}/shop", *tenant[2:]
    assert "requires the role operator" in run_command(*in_place, timeout=60).stderr

    run_json("certs", "issue", "main", "--role", "writer/1", "--dir", str(certs))
    for args in (("backup", str(tmp_path / "backup"), "--cluster", nodes), ("promote", "--cluster", nodes)):
        refused = run_command(*args, "--all", "--tls", str(certs / "main"), timeout=60)
        assert (refused.returncode, "--all requires a role" in refused.stderr) == (1, True), refused.stderr
    run_json("certs", "issue", "backup", "--role", "reader", "--dir", str(certs))
    saved = run_json(
        "backup", str(tmp_path / "backup"), "--cluster", nodes, "--all", "--tls", str(certs / "backup")
    )
    assert saved["databases"].keys() == {"1", "blog", "shop"}
