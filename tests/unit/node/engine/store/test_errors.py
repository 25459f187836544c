"""A storage failure gets the right kind, and keeps it. The errors are mocks."""

import errno
from pathlib import Path

import pytest
from raftstorage.node.engine.store.errors import translate_open_error
from raftstorage.node.engine.types import (
    EngineAccessError,
    EngineError,
    EngineWriteError,
    TableCorrupt,
    UnsupportedFormat,
    classify_failure,
    is_disk_full,
    is_inaccessible,
)


@pytest.mark.parametrize(
    ("error", "kind", "hint"),
    [
        (OSError(errno.EIO, "a failed sync"), EngineWriteError, ""),
        (Exception("IO error: While fsync: Input/output error"), EngineWriteError, ""),
        (Exception("IO error: While pread offset 0: Input/output error"), TableCorrupt, ""),
        (Exception("IO error: No space left on device"), EngineWriteError, "not enough disk space"),
        (Exception("IO error: No such file or directory: While mkdir"), EngineWriteError, ""),
        (Exception("Corruption: No such file or directory"), TableCorrupt, "A file is missing"),
    ],
)
def test_only_a_failed_read_makes_a_database_that_cannot_be_opened_corrupt(error, kind, hint):
    failure = translate_open_error(Path("db"), error)
    assert type(failure) is kind
    for each in ("not enough disk space", "A file is missing"):
        assert (each in str(failure)) == (each == hint)


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (OSError(errno.EIO, "mock"), EngineError),
        (OSError(errno.EMFILE, "mock"), EngineAccessError),
        *((kind("mock"), kind) for kind in (TableCorrupt, EngineAccessError, EngineWriteError, UnsupportedFormat)),
    ],
)
def test_a_new_message_does_not_change_the_kind(error, kind):
    failure = classify_failure(error, "new message")
    assert (type(failure), str(failure)) == (kind, "new message")
    assert is_inaccessible(failure) == (kind is EngineAccessError)


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT, errno.EIO])
def test_a_full_disk_is_recognized_as_the_cause_of_another_error(number):
    error = EngineWriteError("mock")
    error.__cause__ = OSError(number, "mock")
    assert is_disk_full(error) == (number != errno.EIO)
