"""The roles that RPCs require, and token files."""

from __future__ import annotations

from pathlib import Path

import pytest
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2
from raftstorage.proto import admin_pb2, raft_pb2, storage_pb2
from raftstorage.proto.auth import (
    REQUEST_ROLES,
    RPC_ROLES,
    TokenError,
    allowed_requests,
    find_token,
    has_role,
    new_token,
    read_tokens,
    role_uri,
    roles_from_uris,
)


def test_each_rpc_declares_its_required_role() -> None:
    files = (admin_pb2, raft_pb2, storage_pb2, health_pb2, reflection_pb2)
    services = [service for file in files for service in file.DESCRIPTOR.services_by_name.values()]
    methods = {f"{each.full_name}/{method.name}" for each in services for method in each.methods}
    assert set(RPC_ROLES) == methods
    assert set(REQUEST_ROLES) == {
        field.name for field in storage_pb2.Request.DESCRIPTOR.oneofs_by_name["call"].fields
    }


def test_a_role_includes_the_lower_roles() -> None:
    assert roles_from_uris(
        [role_uri("writer"), "raftstorage:king", "https://example.org", "spiffe://a/reader"]
    ) == {"writer"}
    assert has_role(["peer"], "operator")
    assert has_role(["reader", "operator"], "writer")
    assert not has_role(["writer"], "operator")
    assert not has_role([], "reader")
    assert "load_before" in allowed_requests(["reader"])
    assert "vote" not in allowed_requests(["reader"])
    assert allowed_requests(["writer"]) == set(REQUEST_ROLES) - {
        "tier",
        "check_blob_store",
        "hold_writers",
        "confirm_time",
    }
    assert allowed_requests(["operator"]) == set(REQUEST_ROLES)
    assert allowed_requests([]) == frozenset()


def test_tokens_are_looked_up_by_hash(tmp_path: Path) -> None:
    file = tmp_path / "tokens"
    secret, token = new_token("shop", ["writer"])
    other, second = new_token("reports", ["reader", "operator"])
    file.write_text(f"# who may come\n\n{token.line}  # the web shop\n{second.line}\n")
    known = read_tokens(file)
    assert known == (token, second)
    assert (find_token(known, secret), find_token(known, other)) == (token, second)
    assert find_token(known, secret[:-1]) is None
    assert secret not in file.read_text()


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("shop writer", "line 1: expected NAME ROLE,ROLE sha256:HASH"),
        ("shop king sha256:" + "0" * 64, "'king' is not one of the roles reader, writer, operator, peer"),
        ("shop writer sha256:123", "must end with sha256: and 64 hexadecimal digits"),
    ],
)
def test_the_error_names_the_invalid_line(tmp_path: Path, line: str, message: str) -> None:
    file = tmp_path / "tokens"
    file.write_text(line)
    with pytest.raises(TokenError, match=message):
        read_tokens(file)


def test_a_token_requires_a_name_and_roles() -> None:
    for name, roles, message in (
        ("a b", ["reader"], "invalid token name"),
        ("a", ["king"], "roles"),
        ("a", [], "no role"),
    ):
        with pytest.raises(ValueError, match=message):
            new_token(name, roles)  # type: ignore[arg-type]
