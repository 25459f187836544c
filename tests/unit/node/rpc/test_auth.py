"""Reloading of the token file."""

from __future__ import annotations

from pathlib import Path

from raftstorage.node.rpc.auth import TokenFile
from raftstorage.proto.auth import Token, new_token


def test_an_error_in_the_file_does_not_keep_a_revoked_token_valid(tmp_path: Path) -> None:
    path = tmp_path / "tokens"
    shop, crm, new = (new_token(name, ["writer"])[1] for name in ("shop", "crm", "new"))

    def known(*lines: str) -> tuple[Token, ...]:
        fresh = path.with_name("fresh")
        fresh.write_text("\n".join(lines))
        fresh.replace(path)
        tokens.reload()
        return tokens.known

    path.write_text(f"{shop.line}\n{crm.line}\n")
    tokens = TokenFile(path)
    assert known(f"# {shop.line}", crm.line.replace("writer", "writer,"), new.line) == (crm,)
    assert "line 2" in tokens.problem
    path.unlink()
    tokens.reload()
    assert (tokens.known, "cannot be read" in tokens.problem) == ((), True)
    assert known(new.line) == (new,)
    assert tokens.problem == ""
