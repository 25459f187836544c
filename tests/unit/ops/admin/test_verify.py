"""Tests of how `raftstorage verify` evaluates the nodes' reports, and of the output of `raftstorage undo`."""

from __future__ import annotations

import asyncio

import pytest
from raftstorage.ops.admin import verify as module
from raftstorage.ops.admin.verify import NodeResult, VerifyResult
from raftstorage.ops.admin.verify import _compare_digests as compare
from raftstorage.ops.inspection.undo import MAX_LISTED_OBJECTS, Change, UndoResult, as_json, format_lines
from raftstorage.proto import admin_pb2 as pb
from ZODB.utils import p64


def found(node_id: int, digest: bytes = b"same", packed: bytes = b"", done: bool = True) -> NodeResult:
    report = pb.VerifyReport(digest=digest, packed=packed, done=done)
    return NodeResult(node_id, f"127.0.0.1:{node_id}", report)


def verdict(*nodes: NodeResult) -> VerifyResult:
    return VerifyResult(p64(1), list(nodes), compare(nodes))


def test_nodes_with_equal_digests_pass() -> None:
    assert verdict(found(1), found(2), found(3)).ok


def test_differing_nodes_are_listed() -> None:
    result = verdict(found(1), found(2, b"other"), found(3))
    assert not result.ok
    assert result.differences == ["the data differs between nodes: nodes 1, 3 versus nodes 2"]


def test_nodes_with_different_packs_are_not_compared() -> None:
    result = verdict(found(1), found(2, b"other", packed=b"p"), found(3, b"third", packed=b"p"))
    assert result.differences == [
        "the data differs between nodes: nodes 2 versus nodes 3",
        "a pack ran during the verification, so not all nodes could be compared: verify again",
    ]


@pytest.mark.parametrize("reason", ["error", "problems", "undone"])
def test_one_failed_node_fails_the_verification(reason: str) -> None:
    node = found(2, done=reason != "undone")
    if reason == "error":
        node.error = "UNAVAILABLE: down"
    if reason == "problems":
        node.problems.append("object 1")
        node.report.digest = b""
    result = verdict(found(1), node, found(3))
    assert result.differences == []
    assert not result.ok


def test_an_unreachable_node_is_dialed_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    dialed, connect = [], module._connect
    monkeypatch.setattr(module, "_connect", lambda *args, **how: dialed.append(args[0]) or connect(*args, **how))
    node = NodeResult(4, "127.0.0.1:1")
    asyncio.run(module._verify_node(node, pb.VerifyRequest(), 3600, None))
    assert "refused" in node.error
    assert dialed == [node]


def test_undo_output_lists_the_changes() -> None:
    oids = [p64(n) for n in range(MAX_LISTED_OBJECTS + 2)]
    dry = UndoResult(None, oids, [Change(oid, "removed", "a.B\x1b[0m") for oid in oids])
    shown = list(format_lines(dry))
    assert shown[0] == f"can be undone: {len(oids)} objects would change"
    assert len(shown) == MAX_LISTED_OBJECTS + 2
    assert shown[-1] == "  and 2 more"
    assert "\x1b" not in "".join(shown)
    assert as_json(dry)["objects"][1] == {"oid": p64(1).hex(), "effect": "removed", "class": "a.B\x1b[0m"}
    done = UndoResult(p64(9), oids[:1])
    assert list(format_lines(done)) == [f"undone by {p64(9).hex()}: 1 object changed"]
    assert as_json(done) == {"tid": p64(9).hex(), "objects": [{"oid": p64(0).hex()}]}
