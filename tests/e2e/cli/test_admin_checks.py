"""The systemd procedures stop before they change anything, if their commands do not fit the operator's set-up.

The machines are mocks, and run no nodes. `tests.campaigns.systemd --choices` has real ones.
"""

from __future__ import annotations

import re
import tomllib

import pytest
from raftstorage.proto.settings.node_settings import apply_settings

from tests.campaigns.systemd.local import LocalMachines
from tests.campaigns.systemd.machines import ALL_NODES
from tests.campaigns.systemd.manual import ADMIN_SCRIPT, OPERATIONS, PRODUCTION, QUORUM_LOSS, ROOT
from tests.support.manual import read_blocks

(PRINTED,) = read_blocks(PRODUCTION, "Configure the cluster", "toml")
OPTIONS = f'{PRINTED}blob-store = "s3://blobs/site"\n'
DATA = "var/lib/raftstorage/node"
#: Mocks that record each change in the file `changes`. A data directory with a sibling `mounted` is a mount point.
MOCKS = """
record() { echo "$*" >> $MACHINES/changes; }
raftstorage() { record raftstorage "$@"; }
scp() { :; }
systemctl() { if [ $1 = cat ]; then cat drop-in.conf; else record systemctl "$@"; fi; }
systemd-run() {
    case $* in *RequiresMountsFor*) [ ! -e unavailable ] ;; *"backup list"*) [ ! -e no-backup ] ;; esac
}
mountpoint() { [ -e $2/../mounted ]; }
"""
SECONDARY = read_blocks("operations/disaster-recovery.md", "Recover a large site quickly")
RESTORE, RECOVERY = (
    read_blocks(OPERATIONS, "Restore the cluster"),
    read_blocks(QUORUM_LOSS, "Recover with systemd"),
)
#: Each procedure that reads or edits node.toml, with the machines that it empties.
PROCEDURES = {
    "restore": (RESTORE[1], ALL_NODES),
    "start after a restore": (RESTORE[2], ()),
    "stop for a recovery": (RECOVERY[0], ()),
    "rejoin after a recovery": (RECOVERY[2], (2, 3, 7)),
    "replace a corrupt node": ("empty_node 3", (3,)),
    "configure a replica": ("copy_files 7", ()),
    "remove a replica": (read_blocks(OPERATIONS, "Add a read replica")[1], (7,)),
    "set up a secondary": (SECONDARY[0], ()),
    "grow a secondary": (SECONDARY[3], ()),
    "read the location": ("backup_location", ()),
}
UNUSABLE = {
    "not TOML": OPTIONS.replace('"', ""),
    "another dir": OPTIONS.replace(DATA, f"{DATA}-2"),
    "no dir": re.sub("dir = .*", "", OPTIONS),
}
#: Forms of the same options.
FORMS = {
    "as printed": OPTIONS.encode(),
    "single quotes, aligned": OPTIONS.replace('"', "'").replace(" = ", "     = ").encode(),
    "indented, without spaces": OPTIONS.replace("\n", "\n  ").replace(" = ", "=").encode(),
    "other spelling": OPTIONS.replace("blob-store", '"BLOB_STORE"').encode(),
    "escape": OPTIONS.replace('"s3://blobs/site"', r'"""s3://blobs\u002fsite/"""').encode(),
    "one member per line": OPTIONS.replace(", ", ",\n  ").encode(),
    "carriage returns": OPTIONS.replace("\n", "\r").encode(),
    "Windows": OPTIONS.replace("\n", "  # a note\r\n").encode("utf-16"),
}
#: A file that makes a machine unfit, with its content, and what the refusal says.
OBSTACLES = {
    "mount point": (f"{DATA}/../mounted", "", "is a mount point"),
    "missing volume": ("unavailable", "", "is not available"),
    "dir in a drop-in file": ("drop-in.conf", "Environment=RAFTSTORAGE_NODE_DIR=/data", "overrides dir"),
}


@pytest.fixture
def machines(tmp_path):
    with LocalMachines(tmp_path) as machines:
        (tmp_path / "admin.sh").write_text((ROOT / ADMIN_SCRIPT).read_text() + MOCKS)
        (tmp_path / "admin.env").write_text(read_blocks(PRODUCTION, "Start the cluster")[0])
        (tmp_path / "node.toml").write_text(OPTIONS)
        (tmp_path / "replica-7.toml").touch()
        for number in ALL_NODES:
            (tmp_path / f"node-{number}/{DATA}/log").mkdir(parents=True)
            (tmp_path / f"node-{number}/drop-in.conf").touch()
        yield machines


def type_commands(machines, commands):
    """Type commands into a shell that, like an operator's, continues after a failure."""
    return machines.call(f"set +e; . ./admin.sh\n{commands}")


def list_nodes_with_data(machines):
    return tuple(number for number in ALL_NODES if (machines.directory / f"node-{number}/{DATA}/log").exists())


def read_own_files(machines):
    return [(machines.directory / name).read_bytes() for name in ("admin.env", "node.toml", "replica-7.toml")]


def assert_stops(machines, commands, reason):
    before = read_own_files(machines)
    status, output = type_commands(machines, commands)
    assert status and reason in output, (commands, output)
    assert not (machines.directory / "changes").exists(), commands
    assert (list_nodes_with_data(machines), read_own_files(machines)) == (ALL_NODES, before)


@pytest.mark.parametrize("form", UNUSABLE)
def test_each_procedure_stops_for_a_file_that_does_not_name_its_directory(machines, tmp_path, form):
    (tmp_path / "node.toml").write_text(UNUSABLE[form])
    for commands, _ in PROCEDURES.values():
        assert_stops(machines, commands, "in node.toml")


def read_as_node(path):
    return set(apply_settings(["--config", str(path)], {}))


@pytest.mark.parametrize("form", FORMS)
def test_a_restore_changes_only_the_locations_in_every_form_that_a_node_accepts(machines, tmp_path, form):
    (path := tmp_path / "node.toml").write_bytes(FORMS[form])
    before = read_as_node(path)
    assert type_commands(machines, f"backup_location\n{RESTORE[2]}") == (0, "s3://backups/site")
    after = read_as_node(path)
    assert after - before == {"--backup=s3://backups/site-2", "--blob-store=s3://blobs/site-2"}
    assert len(after) == len(before)
    assert [kept.read_bytes() for kept in tmp_path.glob("node.toml.old.*")] == [FORMS[form]]
    # The last copy went to the read replica.
    assert read_as_node(tmp_path / ".copied.toml") == {flag for flag in after if not flag.startswith("--member")}


def test_a_restore_adds_no_location(machines, tmp_path):
    (tmp_path / "node.toml").write_text(PRINTED)
    assert type_commands(machines, RESTORE[2]) == (0, "")
    assert "blob-store" not in tomllib.loads((tmp_path / "node.toml").read_text())


@pytest.mark.parametrize("obstacle", OBSTACLES)
@pytest.mark.parametrize("number", [1, 3, 7])
def test_a_procedure_checks_each_machine_before_it_empties_any(machines, tmp_path, obstacle, number):
    path, content, reason = OBSTACLES[obstacle]
    (tmp_path / f"node-{number}" / path).write_text(content)
    for commands, emptied in PROCEDURES.values():
        if number in emptied:
            assert_stops(machines, commands, reason)


def test_a_restore_empties_no_node_without_a_backup(machines, tmp_path):
    (tmp_path / "node-1/no-backup").touch()
    assert_stops(machines, RESTORE[1], "")


def test_a_restore_continues_once_the_files_have_left_a_mount_point(machines, tmp_path):
    (volume := tmp_path / "node-3" / DATA).with_name("mounted").touch()
    (volume / "lost+found").mkdir()
    (move_files,) = read_blocks(OPERATIONS, "If a check stops a procedure")
    assert type_commands(machines, move_files + RESTORE[1]) == (0, "")
    assert [path.name for path in volume.iterdir()] == ["lost+found"]
    assert not list_nodes_with_data(machines)
    assert len(list(tmp_path.glob(f"node-*/{DATA}.*/log"))) == len(ALL_NODES)


def link_data_directory(machine):
    """Move a machine's data to another disk, which is no mount point itself, and leave a symbolic link."""
    (machine / DATA).symlink_to((machine / DATA).rename(machine / "disk"))


def test_a_restore_keeps_a_linked_data_directory_on_its_disk(machines, tmp_path):
    link_data_directory(machine := tmp_path / "node-3")
    assert_stops(machines, RESTORE[1], "or a link")
    (move_files,) = read_blocks(OPERATIONS, "If a check stops a procedure")
    assert type_commands(machines, move_files + RESTORE[1]) == (0, "")
    assert (machine / DATA).resolve() == machine / "disk"
    assert not list_nodes_with_data(machines)


def test_a_recovery_copies_the_files_of_a_linked_data_directory(machines, tmp_path):
    link_data_directory(machine := tmp_path / "node-1")
    assert type_commands(machines, f"recover='rmdir disk/log #'\n{RECOVERY[1]}") == (0, "")
    assert len(list(machine.glob(f"{DATA}.*/log"))) == 1


def test_a_secondary_follows_if_the_file_has_no_final_newline(machines, tmp_path):
    (tmp_path / "node.toml").write_text(PRINTED.rstrip())
    (tmp_path / "node-4").mkdir()
    assert type_commands(machines, SECONDARY[0]) == (0, "")
    assert tomllib.loads((tmp_path / "secondary/node.toml").read_text())["follow"] == "backup:s3://backups/site"


def test_a_restore_uses_the_operators_data_directory(machines, tmp_path):
    (tmp_path / "node.toml").write_text(OPTIONS.replace(DATA, f"{DATA}/log"))
    with (tmp_path / "admin.env").open("a") as settings:
        settings.write(f"data_dir=/{DATA}/log\n")
    assert type_commands(machines, RESTORE[1]) == (0, "")
    assert len(list(tmp_path.glob(f"node-*/{DATA}/log.*"))) == len(ALL_NODES)


def test_an_upgrade_restarts_no_node_without_the_operators_settings(machines, tmp_path):
    (tmp_path / "admin.env").unlink()
    status, output = type_commands(machines, read_blocks(OPERATIONS, "Upgrade")[1])
    assert status and "production.md#start-the-cluster" in output, output
    assert not (tmp_path / "changes").exists()


@pytest.mark.parametrize("bucket", ["s3://site-backups", "s3://site-backups/"])
def test_a_restore_does_not_rename_a_bucket(machines, tmp_path, bucket):
    (tmp_path / "node.toml").write_text(OPTIONS.replace("s3://backups/site", bucket))
    assert_stops(machines, RESTORE[2], "is a whole bucket")
