"""RocksDB's texts are not an interface, so each text that decides a kind is provoked on the real library."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.campaigns.nemesis.disk import DiskError, compile_shim
from tests.support.commands import UNPRIVILEGED

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs LD_PRELOAD")
ROOT = Path(__file__).parents[3]

#: By operation, fault and file.
KINDS = {
    "get bit *.sst": "TableCorrupt",
    "scan bit *.sst": "TableCorrupt",
    "scan eio *.sst": "TableCorrupt",
    "compact bit *.sst": "TableCorrupt",
    "compact eio *.sst": "TableCorrupt",
    "copy deleted *.sst": "TableCorrupt",
    "copy eio MANIFEST-*": "TableCorrupt",
    "open deleted *.sst": "TableCorrupt",
    "open deleted MANIFEST-*": "TableCorrupt",
    "scan bit *.blob": "EngineError",
    "scan truncated *.blob": "EngineError",
    "scan eio *.blob": "EngineError",
    "scan deleted *.blob": "EngineError",
    "open denied *.sst": "EngineAccessError",
    "open denied CURRENT": "EngineAccessError",
    "open-twice none LOCK": "EngineAccessError",
    "scan denied *.blob": "EngineAccessError",
    "scan descriptors *.blob": "EngineAccessError",
    "copy denied MANIFEST-*": "EngineAccessError",
    "open sync CURRENT": "EngineWriteError",
    "flush sync CURRENT": "EngineWriteError",
    "compact sync CURRENT": "EngineWriteError",
    "copy sync CURRENT": "EngineWriteError",
    "copy-nowhere none CURRENT": "EngineWriteError",
    "flush full *.sst": "EngineWriteError, full",
}


def test_each_failure_of_the_real_library_gets_its_kind(tmp_path):
    try:
        shims = compile_shim(tmp_path), compile_shim(tmp_path, ROOT / "tests/campaigns/corruption/bad_sector.c")
    except DiskError as error:
        pytest.skip(str(error))
    (tmp_path / "sector").write_bytes(bytes(32))
    variables = {
        "LD_PRELOAD": ":".join(map(str, shims)),
        "BAD_SECTOR": str(tmp_path / "sector"),
        "NEMESIS_DISK": str(tmp_path),
        "NEMESIS_TRIGGER": str(tmp_path / "trigger"),
    }
    command = [*UNPRIVILEGED, sys.executable, "-m", "tests.e2e.cluster.provoked_errors", *KINDS]
    found = json.loads(subprocess.check_output(command, cwd=ROOT, env=os.environ | variables, timeout=120))
    assert not {case: found[case] for case, kind in KINDS.items() if found[case][0] != kind}
