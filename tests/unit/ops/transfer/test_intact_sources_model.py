"""The cross-check accepts each intact stack of real storages. The oracle is what the application reads."""

import time
from contextlib import ExitStack, closing
from functools import partial

import pytest
import ZEO
import ZODB.config
from raftstorage.client import ClientStorage
from raftstorage.ops.transfer import importer

from tests.support.edited_sites import edit_site, read_site, undo_last
from tests.unit.ops.transfer.files import run_import

pytestmark = pytest.mark.integration
IMPORTS = "%import relstorage\n%import zc.zlibstorage\n"
RELSTORAGE = "<relstorage>\nkeep-history {}\nblob-dir blobs\n<sqlite3>\ndata-dir sql\n</sqlite3>\n</relstorage>"
BASES = {
    "file": "<filestorage>\npath Data.fs\nblob-dir blobs\n</filestorage>",
    "relstorage": RELSTORAGE.format(True),
    "history-free": RELSTORAGE.format(False),
}
#: Each stack lists its layers from the inside out.
STACKS = [
    f"{base} {layers}".strip()
    for base in BASES
    for layers in ("", "zlibstorage", "zeo", "zlibstorage zeo", "serverzlibstorage zeo zlibstorage")
    if base == "file" or "zeo" not in layers  # behind ZEO, RelStorage can neither undo nor report a missing blob
]


@pytest.fixture(
    params=[
        pytest.param(each, marks=() if each == "relstorage zlibstorage" else pytest.mark.thorough)
        for each in STACKS
    ]
)
def section(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    base, *layers = request.param.split()
    text = BASES[base]
    with ExitStack() as stack:
        for layer in layers:
            if layer == "zeo":
                (host, port), stop = ZEO.server(storage_conf=IMPORTS + text, threaded=True)
                stack.callback(stop)
                text = f"<zeoclient>\nserver {host}:{port}\nblob-dir cache\n</zeoclient>"
            else:
                text = f"<{layer}>\n{text}\n</{layer}>"
        yield IMPORTS + text


def test_a_live_source_with_undone_creations_arrives_whole(section, config, create_database, rng, monkeypatch):
    def edit_and_check(*arguments, check=importer.cross_check):
        edit_site(db, rng, 2)
        return check(*arguments)

    source = config(section)
    with closing(ZODB.DB(ZODB.config.storageFromString(section))) as db:
        for current_only in rng.sample([False, True], 2):
            for keys in (8, 1 << 60):  # with many keys, each edit creates objects
                edit_site(db, rng, 6, keys)
                if db.supportsUndo():
                    undo_last(db)
            edit_site(db, rng, 2, 1 << 60)
            run = partial(run_import, source, address := create_database(), current_only=current_only)
            with monkeypatch.context() as patch:
                patch.setattr(importer, "cross_check", edit_and_check)
                assert not run().problems
            assert not run(verify=True).problems
            with closing(ZODB.DB(ClientStorage(address, blob_dir=f"copy-{current_only}"))) as copy:
                assert read_site(copy) == read_site(db)
            db.pack(time.time())
