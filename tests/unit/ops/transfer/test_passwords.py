"""No output of an import or an export has a password. No server is contacted: the socket directory is empty."""

import logging

import pytest
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer.passwords import hide_passwords, mask_error, mask_location

from tests.support.commands import run_command
from tests.unit.ops.transfer.files import run_import
from tests.unit.ops.transfer.histories import write_history

pytestmark = pytest.mark.integration
SECTION = "%import relstorage\n<relstorage>\n<postgresql>\ndsn {}\n</postgresql>\n</relstorage>"


@pytest.mark.parametrize(
    ("location", "expected"),
    [
        ("postgres://plone:a@b/c:d@host:5432/db", "postgres://plone:***@host:5432/db"),
        ("zeo://host:8100?password=a&wait=1", "zeo://host:8100?password=***&wait=1"),
        ("demo:(zeo://host:1)/(mysql://me:a@host)", "demo:(zeo://host:1)/(mysql://me:***@host)"),
        (r"user=me password = 'a\' b=c' dbname=db", "user=me password = *** dbname=db"),
        ("postgres:/me:a@host/db", "postgres:/me:***@host/db"),
        ("postgres//me:a@host/db", "postgres//me:***@host/db"),
        ("postgres://?dsn=user%3Dme+password%3Da&x=1", "postgres://?dsn=user%3Dme+password%3D***&x=1"),
        ("postgres://plone@host:5432/db", "postgres://plone@host:5432/db"),
        ("/srv/secret site/Data.fs", "/srv/secret site/Data.fs"),
    ],
)
def test_only_the_password_of_a_location_is_masked(location, expected):
    assert mask_location(location) == expected


@pytest.mark.parametrize(
    ("command", "location"),
    [
        ("import", "postgresql://me:Hunter2@/db?host=SOCKETS"),
        ("export", "postgresql://me:Hunter2@/db?host=SOCKETS"),
        ("import", "host=SOCKETS password=Hunter2"),
        ("import", "file://me:Hunter2@/x"),
        ("export", "file://me:Hunter2@/x"),
        ("import", "memory://me:Hunter2@name"),
        ("export", "memory://me:Hunter2@name"),
        ("import", SECTION.format("host=SOCKETS password=a$Hunter2")),
        ("import", "%import relstorage\n<relstorage>\n<mysql>\npasswd $Hunter2\n</mysql>\n</relstorage>"),
    ],
)
def test_an_error_has_no_password(command, location, tmp_path, config, create_database):
    location, address = location.replace("SOCKETS", str(tmp_path)), create_database()
    if "<" in location:
        location = config(f"%include {config(location)}")
    if command == "export":
        run_import(write_history(tmp_path / "Data.fs", "1: 0"), address)
    done = run_command(command, location, "--cluster", address, timeout=120, cwd=tmp_path)
    assert done.returncode and "***" in done.stderr
    assert "hunter2" not in (done.stdout + done.stderr).lower()


@pytest.mark.parametrize(("error", "exit_code"), [(RuntimeError, 1), (ValueError, 2)])
def test_a_driver_cannot_raise_or_log_a_part_of_a_password(error, exit_code, config, capsys):
    location, message = config(SECTION.format("password=two words user=me")), 'missing "=" after "words"'
    with pytest.raises(CommandError) as raised, hide_passwords(location):
        logging.Logger("mock driver").warning("cannot connect: %s", message)
        raise error(message)
    assert (str(raised.value), raised.value.exit_code) == (f'{error.__name__}: missing "=" after "***"', exit_code)
    assert capsys.readouterr().err == 'cannot connect: missing "=" after "***"\n'
    with pytest.raises(error), hide_passwords(location):
        raise error("unrelated")


def test_a_file_may_include_itself_and_have_an_empty_password(tmp_path):
    (path := tmp_path / "storage.conf").write_text("%include storage.conf\npassword Hunter2\nsecret  \n")
    assert mask_error("rejected: Hunter2.", str(path)) == "rejected: ***."
