"""Commands that delete or overwrite data refuse an option that they would otherwise ignore."""

import pytest

from tests.support.ledger import run


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("restore ./b --cluster NODE --dry-run", "require --in-place"),
        ("restore ./b --cluster NODE --in-place --all", "cannot be combined with --dir or --all"),
        ("restore ./b --cluster NODE --in-place --with blog --storage shop", "cannot be combined with --storage"),
        ("restore ./b --dir ./new --initial", "--initial cannot be combined with --dir"),
        ("restore ./b --cluster NODE --in-place --at=", "--at is empty"),
        ("restore ./b --cluster NODE --in-place --at= --allow-empty", "--allow-empty is ignored"),
        ("blobs offload ./store --cluster NODE --follow --dry-run", "cannot be combined with --follow"),
        ("pack NODE --days 1 --collect-in shop --collect", "cannot be combined"),
        ("pack NODE --scheduled", "--days 7"),
        ("pack NODE --scheduled --days 1 --no-collect", "cannot be combined"),
        ("pack NODE/shop --days 1 --all", "cannot be combined with the database name"),
    ],
)
def test_conflicting_options_are_refused(command, message, nobody, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert message in run(*command.replace("NODE", nobody).split(), status=2)
    assert not list(tmp_path.iterdir())


def test_a_restore_refuses_a_directory_with_files(tmp_path):
    (tmp_path / "notes").touch()
    assert "restore into a new directory" in run("restore", str(tmp_path / "b"), "--dir", str(tmp_path), status=2)
