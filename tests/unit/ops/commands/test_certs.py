"""Tests of `raftstorage certs` through the command line."""

from __future__ import annotations

import base64
import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from raftstorage.ops.cli import app
from raftstorage.proto.auth import find_token, read_tokens
from raftstorage.proto.transport.tls import TlsFiles
from typer.testing import CliRunner

Certs = Callable[..., Any]


@pytest.fixture
def certs(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Certs:
    monkeypatch.chdir(tmp_path)

    def run(*args: str) -> Any:
        return CliRunner().invoke(app, ["certs", *args])

    return run


def test_issue_list_rotate_and_revoke(certs: Certs) -> None:
    assert certs("init").exit_code == 0
    assert certs("init").exit_code == 2
    done = certs("issue", "db1", "db2", "--role", "peer", "--host", "db.example, 10.0.0.1")
    assert (done.exit_code, done.stdout.count("peer, for hosts db.example, 10.0.0.1, localhost")) == (0, 2)
    assert certs("issue", "shop", "--role", "writer", "--days", "2w").exit_code == 0
    assert TlsFiles.from_directory("certs/shop").read().certificate == Path("certs/shop/tls.crt").read_bytes()
    listed = certs("list")
    assert listed.exit_code == 1, "one certificate expires soon"
    assert "renew it with `certs issue shop`" in listed.stdout and "db1 expires" not in listed.stdout
    assert certs("list", "--soon", "7d").exit_code == 0
    issued = json.loads(certs("list", "--json").stdout)["certificates"]
    assert [(each["name"], each["roles"], each["authority"], each["ends_soon"]) for each in issued] == [
        ("db1", ["peer"], 1, False),
        ("db2", ["peer"], 1, False),
        ("shop", ["writer"], 1, True),
    ]
    before = Path("certs/db2/tls.crt").read_bytes()
    assert certs("init", "--again").exit_code == 0
    assert certs("withdraw", "1").exit_code == 1
    assert certs("issue", "--all").exit_code == 0
    assert certs("withdraw", "1").exit_code == 0
    assert Path("certs/db2/tls.crt").read_bytes() != before
    assert "ca.crl from each node's TLS directory" in certs("withdraw", "shop").stdout
    assert Path("certs/db2/ca.crl").exists() and certs("withdraw", "shop").exit_code == 2


def test_a_token_is_printed_once_and_recognized_by_its_entry(certs: Certs) -> None:
    file = Path("tokens")
    file.write_text("# ours")
    secrets = [certs("token", name, "--role", "reader,writer", "--file", "tokens").stdout.strip() for name in "ab"]
    tokens = read_tokens(file)
    assert [find_token(tokens, secret) for secret in secrets] == list(tokens)
    assert [(token.name, set(token.roles)) for token in tokens] == [(name, {"reader", "writer"}) for name in "ab"]
    secret, line = (
        each.partition(": ")[2] for each in certs("token", "c", "--role", "writer").stdout.splitlines()
    )
    file.write_text(line)
    assert find_token(read_tokens(file), secret)
    file.write_text("broken")
    assert certs("token", "d", "--role", "reader", "--file", "tokens").exit_code == 2
    assert file.read_text() == "broken"


@pytest.mark.parametrize("args", [["certs", "init"], ["up", "--tls", "--dir", "certs"]], ids=" ".join)
def test_without_cryptography(args: list[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "cryptography", None)
    done = CliRunner().invoke(app, args)
    assert done.exit_code == 2
    assert ".[tls]" in done.stderr
    assert not list(tmp_path.iterdir())


def test_a_certificate_that_outlives_its_ca_gets_a_warning(certs: Certs) -> None:
    assert certs("init", "--days", "100d").exit_code == 0
    assert "will be rejected" not in certs("issue", "shop", "--role", "writer", "--days", "99d").stdout
    assert "Create a new CA before then" in certs("issue", "shop", "--days", "101d").stdout


def test_a_role_for_a_named_certificate_is_not_given_to_the_renewed_ones(certs: Certs) -> None:
    certs("init")
    certs("issue", "shop", "--role", "reader")
    issued = json.loads(certs("issue", "admin", "--role", "operator", "--all", "--json").stdout)["certificates"]
    assert {each["name"]: each["roles"] for each in issued} == {"admin": ["operator"], "shop": ["reader"]}


def test_certificate_with_a_numeric_name_can_be_revoked(certs: Certs) -> None:
    certs("init")
    certs("init", "--again")
    certs("issue", "1", "1001", "--role", "writer")
    assert "1001 is revoked" in certs("withdraw", "1001").stdout
    ambiguous = certs("withdraw", "1")
    assert ambiguous.exit_code == 2 and "authority/1" in ambiguous.output and "./1" in ambiguous.output
    assert "1 is revoked" in certs("withdraw", "./1").stdout
    certs("issue", "1", "--role", "writer")
    assert "removed authority 1" in certs("withdraw", "authority/1").stdout


def issue_for_release(certs: Certs, *arguments: str) -> dict[str, list[str]]:
    """Run `certs kubernetes`, check its Secrets against the directories, and return their roles by name."""
    done = certs("kubernetes", "-n", "db", *arguments)
    assert done.exit_code == 0, done.stderr
    roles = {each["name"]: each["roles"] for each in json.loads(certs("list", "--json").stdout)["certificates"]}
    found = {}
    for secret in json.loads(done.stdout)["items"]:
        name = secret["metadata"]["name"].removesuffix("-tls")
        files = {file.name: file.read_bytes() for file in Path("certs", name).glob("[!.]*")}
        assert {key: base64.b64decode(value) for key, value in secret["data"].items()} == files
        assert (secret["kind"], secret["metadata"]["namespace"]) == ("Secret", "db")
        found[name] = roles[name]
    return found


JOBS = {"operator": ["operator"], "reader": ["reader"]}


def test_a_release_is_issued_and_renewed_under_one_ca(certs: Certs) -> None:
    expected = JOBS | {"objects": ["peer"], "shop": ["writer/shop"], "1-writer": ["writer/1"]}
    assert issue_for_release(certs, "objects", "--databases", "shop,1", "--host", "db.example") == expected
    before = {name: Path("certs/objects", name).read_bytes() for name in ("ca.crt", "tls.crt")}
    certs("issue", "shop", "--role", "writer/shop,reader/blog")
    certs("withdraw", "1-writer")

    renewed = issue_for_release(certs, "objects", "--databases", "shop")
    assert sorted(renewed["shop"]) == ["reader/blog", "writer/shop"]
    assert [Path("certs/objects", name).read_bytes() == old for name, old in before.items()] == [True, False]
    assert Path("certs/objects/ca.crl").exists() and "db.example" in certs("list", "--json").stdout
    assert "were not renewed: shop" in certs("kubernetes", "objects", "-n", "db").stderr


def test_a_second_namespace_gets_the_same_ca_only_on_request(certs: Certs) -> None:
    issue_for_release(certs, "objects")
    before = certs("list", "--json").stdout
    for release in ("objects", "staging"):
        refused = certs("kubernetes", release, "-n", "staging")
        assert (refused.exit_code, refused.stdout) == (2, "") and "--share-ca" in refused.stderr
    assert certs("list", "--json").stdout == before
    assert certs("kubernetes", "objects", "-n", "south", "--share-ca").exit_code == 0
    assert certs("kubernetes", "objects", "-n", "south").exit_code == 0, "a renewal"
    issue_for_release(certs, "restored")


def test_no_certificate_of_a_release_takes_the_name_of_another(certs: Certs) -> None:
    databases = ("--databases", "shop,reader,authority,My_Blog")
    writers = {f"{name}-writer": [f"writer/{name}"] for name in ("shop", "reader", "authority")}
    writers["my-blog"] = ["writer/My_Blog"]
    assert issue_for_release(certs, "shop", *databases) == JOBS | writers | {"shop": ["peer"]}
    assert issue_for_release(certs, "my-blog", *databases) == JOBS | writers | {"my-blog-peer": ["peer"]}


@pytest.mark.parametrize(
    "arguments",
    ["Objects", "a.b", "objects -n a/b", "objects --databases a/b", "objects --host a:1", "x --databases a,A,a_"],
)
def test_an_invalid_release_creates_nothing(certs: Certs, arguments: str) -> None:
    done = certs("kubernetes", *arguments.split())
    assert (done.exit_code, done.stdout, Path("certs").exists()) == (2, "", False)
