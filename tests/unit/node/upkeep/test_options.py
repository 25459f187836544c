"""The validation and the normal form of the upkeep options."""

import pytest
import typer.main
from raftstorage.client.backup.keys import create_key_file
from raftstorage.node.main import main
from raftstorage.node.options import OptionError
from raftstorage.node.upkeep.schedule import JOBS
from raftstorage.ops.cli import app

from tests.unit.node.upkeep.helpers import upkeep


def test_everything_is_off_by_default():
    assert upkeep().settings == upkeep(blob_store="blobs", upkeep_time="1:00").settings == {}


def test_spellings_of_one_value_do_not_count_as_a_difference(tmp_path):
    for name in "ac":
        create_key_file(tmp_path / name)
    (tmp_path / "b").write_text("# a comment\n" + (tmp_path / "a").read_text(), "utf-8-sig", newline="\r\n")
    first = upkeep(backup="s3://b/p", backup_keep="7d,4w", pack_days="7", backup_key_file=tmp_path / "a")
    flags = {"backup": "s3://b//p/", "backup_keep": "4W, 7d", "pack_days": "1w", "upkeep_time": "3:00"}
    assert first.settings == upkeep(**flags, backup_key_file=tmp_path / "b").settings
    assert first.settings != upkeep(**flags, backup_key_file=tmp_path / "c").settings
    assert "SECRET" not in str(first.settings)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"pack_days": "0"}, "remove all history"),
        ({"pack_days": "6m"}, "--pack-days"),
        ({"pack_days": "7", "pack_collect": ["a/b"]}, "--pack-collect"),
        ({"backup_keep": "7d"}, "add --backup"),
        ({"backup_image": True}, "add --backup"),
        ({"backup": "s3://b/p", "backup_image": True, "backup_try_every": "0"}, "add --image"),
        ({"offload_after": "1d"}, "add --blob-store"),
        ({"backup": "s3://b/p", "backup_keep": "7"}, "retention policy"),
        ({"backup": "s3://b/p", "backup_key_file": "missing.key"}, "No such file"),
        ({"backup": "s3://b/p", "backup_key_file": "AGE-SECRET-KEY-1QQ"}, "instead of a key file"),
        ({"backup": "s3://b/p", "blob_store": "s3://b"}, "overlap"),
        ({"backup": "s3://key:secret@b/p"}, "password"),
        ({"backup": "ftp://b/p"}, "invalid location"),
        ({"backup": "backup:s3://b/p"}, "invalid location"),
        ({"verify_every": "12h"}, "whole number of days"),
        ({"upkeep_time": "24:00"}, "time of day"),
        ({"upkeep_memory_bytes": 512}, "too small"),
    ],
)
def test_invalid_options_are_refused(flags, message):
    with pytest.raises(OptionError, match=message):
        upkeep(**flags)


@pytest.mark.parametrize("offload_after", ["", "1d"])
def test_an_overlap_through_a_link_is_refused(tmp_path, offload_after):
    (tmp_path / "link").symlink_to(tmp_path / "blobs" / "site")
    with pytest.raises(OptionError, match="overlap"):
        upkeep(backup=f"{tmp_path}/link", blob_store=f"{tmp_path}/blobs", offload_after=offload_after)


def test_a_file_sets_the_options_with_relative_paths(tmp_path):
    create_key_file(tmp_path / "key")
    (tmp_path / "node.toml").write_text(
        'dir = "data"\nlisten = "127.0.0.1:1"\nbackup = "copy"\nbackup-key-file = "key"\npack-days = 7\n'
        'pack-collect = ["shop", "blog"]\nverify-every = 0\nupkeep-memory-bytes = "1G"'
    )
    assert main(["--config", str(tmp_path / "node.toml"), "--check"]) == 0


def test_check_refuses_a_malformed_key(tmp_path, capsys):
    create_key_file(key := tmp_path / "key")
    key.write_text(key.read_text()[:-2])
    flags = [f"--dir={tmp_path}/data", "--listen=127.0.0.1:1", "--backup=copy", f"--backup-key-file={key}"]
    assert main([*flags, "--check"]) == 2
    assert "mistyped or incomplete" in capsys.readouterr().err


@pytest.mark.parametrize("job", [*JOBS, "follow"])
def test_each_job_is_a_valid_command(job):
    options = upkeep(
        backup="b", backup_keep="7d", pack_days="5s", pack_collect=["*"], blob_store="s", offload_after="1s",
        follow="there:1", follow_all=True, follow_tls="tls",
    )  # fmt: skip
    command, words = typer.main.get_command(app), options.build_command(job, "here:1")
    while hasattr(command, "commands"):
        command = command.commands[words.pop(0)]
    assert ("here:1" in command.make_context(job, words).params.values()) == (job != "prune")


def test_a_scheduled_prune_leaves_the_newest_segments_to_the_backup():
    assert "--keep=1d,4w" in upkeep(backup="b", backup_keep="4w").build_command("prune", "here:1")
