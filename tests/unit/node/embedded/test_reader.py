"""Application threads read from the engine only while it is open, and leave its errors to the service."""

from unittest.mock import Mock

import pytest
from raftstorage.node.embedded import reader as reader_module
from raftstorage.node.embedded.reader import LocalReader
from raftstorage.node.engine.types import EngineError


@pytest.mark.parametrize("state", ["open", "corrupt", "closed"])
@pytest.mark.parametrize(
    ("method", "arguments", "nothing", "count"),
    [
        ("load", (b"oid", b"tid"), None, 1),
        ("load_all", ([b"a", b"b"], b"tid"), {}, 2),
        ("serials_match", ({},), False, 0),
    ],
)
def test_a_read_is_registered_while_it_uses_the_engine(state, method, arguments, nothing, count):
    def read(*given):
        assert (given, len(reader._active_readers)) == (arguments, 1)
        if state == "corrupt":
            raise EngineError("mock corruption")
        return {b"a": (b"data", b"serial", b""), b"b": (b"", b"", b"")} if method == "load_all" else "found"

    reader = LocalReader(Mock(reader=Mock(try_load=read, try_load_many=read), commits=Mock(has_serials=read)))
    if state == "closed":
        reader.close()
    found = {b"a": (b"data", b"serial")} if method == "load_all" else "found"
    assert getattr(reader, method)(*arguments) == (found if state == "open" else nothing)
    assert (len(reader._active_readers), reader.count) == (0, count)
    assert reader._reader_exited.is_set() == (state == "closed")


@pytest.mark.parametrize("is_stuck", [False, True])
def test_close_waits_for_a_reader_but_not_forever(monkeypatch, is_stuck):
    reader = LocalReader(Mock())
    reader._active_readers.append(None)
    reader._reader_exited = Mock(wait=Mock(side_effect=lambda seconds: is_stuck or reader._exit_read()))
    times = [0, 0, reader_module.RELEASE_TIMEOUT_SECONDS / 2, reader_module.RELEASE_TIMEOUT_SECONDS]
    monkeypatch.setattr(reader_module, "time", Mock(monotonic=Mock(side_effect=times)))
    reader.close()
    assert reader._reader_exited.wait.call_count == 1 + is_stuck
