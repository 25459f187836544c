"""Only ENOENT and ENOTDIR mean that a path is absent."""

import errno
from pathlib import Path
from unittest.mock import Mock

import pytest
from raftstorage.proto.util.presence import exists, is_directory, is_file, is_socket

TESTS = [exists, is_directory, is_file, is_socket]


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        (".", [exists, is_directory]),
        ("file", [exists, is_file]),
        ("missing", []),
        ("file/below", []),
        ("dangling", []),
        ("null\0", []),
    ],
)
def test_the_kinds_of_paths(tmp_path, name, expected):
    (tmp_path / "file").touch()
    (tmp_path / "dangling").symlink_to("missing")
    assert [test for test in TESTS if test(tmp_path / name)] == expected


@pytest.mark.parametrize("test", TESTS)
@pytest.mark.parametrize("code", [errno.EACCES, errno.EIO, errno.ESTALE, errno.ELOOP])
def test_any_other_error_is_raised(test, code):
    with pytest.raises(OSError, match="mock"):
        test(Mock(Path, stat=Mock(side_effect=OSError(code, "mock"))))
