"""A damaged corruption marker marks the node, and neither stops it nor breaks its status."""

import pytest
from raftstorage.node.datadir.integrity_record import RECORD_FILE, read_record


@pytest.mark.parametrize(
    "content",
    [
        pytest.param(rb'{"finding": "\ud800", "repairs": []}', id="lone surrogate"),
        pytest.param(rb'{"finding": "\b", "repairs": []}', id="control character"),
        pytest.param(b'{"finding": "", "repairs": [%b]}' % (b"9" * 400), id="huge number"),
        pytest.param(b"[" * 200_000, id="deep nesting"),
    ],
)
def test_a_malformed_record_is_a_printable_finding(tmp_path, content):
    (tmp_path / RECORD_FILE).write_bytes(content)
    finding = read_record(tmp_path).finding
    assert finding.startswith(f"cannot read {RECORD_FILE}") and finding.isprintable()
