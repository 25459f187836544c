"""The fast paths for records write and read the same bytes as the general encoding."""

import pytest
from raftstorage.node.engine.schema import RecordHeader, find_plain_size, read_inline_data, seal_record, unseal

from tests.support.engine_commands import p64


@pytest.mark.parametrize("data", [None, b"", b"data"])
@pytest.mark.parametrize("data_tid", [b"", p64(5)])
@pytest.mark.parametrize("first_fragment", [0, 7])
def test_the_fast_paths_agree_with_the_record_header(data, data_tid, first_fragment):
    sealed = seal_record(data or b"", data_tid, first_fragment, no_data=data is None)
    assert sealed == RecordHeader(data is None, data_tid, first_fragment, data or b"").sealed()
    assert read_inline_data(bytes(16), sealed) == data
    assert find_plain_size(unseal("records", bytes(16), sealed)) == (None if data is None else len(data))
