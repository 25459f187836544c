"""The examples in the guide's pages on collections work when run in order."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.manual import read_blocks

pytestmark = pytest.mark.integration


def examples(page: str) -> list[str]:
    return read_blocks(f"guide/{page}", language="python")


def test_the_examples_work(tmp_path, monkeypatch, capsys, import_from):
    module, first, *others = examples("collections.md")
    (tmp_path / "library.py").write_text(module)
    monkeypatch.chdir(tmp_path)
    import_from(tmp_path)
    names: dict[str, Any] = {}
    exec(first, names)  # noqa: S102
    assert capsys.readouterr().out == "Distributed objects, second edition\n"
    try:
        with names["db"].transaction() as connection:
            books = connection.root["books"]
            exec("".join(examples("queries.md")), names | {"books": books, "ada": books[1].author})  # noqa: S102
        assert capsys.readouterr().out == "Distributed objects, second edition\n"
        exec("".join(others + examples("data-files.md")), names)  # noqa: S102
        with names["db"].transaction() as connection:
            assert "by its index" in connection.root["books"].find().order_by("title").explain()
            assert connection.root["books"].check() == []
    finally:
        names["db"].close()
