"""Spools that share a file keep their own data, and free their own space."""

import gc
import os
import sys
import tempfile

import pytest
from raftstorage.node.transactions.spool_file import BLOCK_BYTES, SpoolFile, TransactionSpool


def test_random_spools_match_a_model(tmp_path, rng):
    spool_file = SpoolFile(tmp_path)
    model: dict[TransactionSpool, dict[int, bytes]] = {}
    for _ in range(400):
        if not model or rng.random() < 0.15:
            model[TransactionSpool(spool_file)] = {}
        spool = rng.choice(list(model))
        if rng.random() < 0.15:
            del model[spool]
            spool.close()
        else:
            data = rng.randbytes(rng.choice([1, 100, BLOCK_BYTES, BLOCK_BYTES + 1, 20_000]))
            model[spool][spool.append(data)] = data
        for spool, written in model.items():
            for position, data in written.items():
                skipped = rng.randrange(len(data))
                assert spool.read(position + skipped, len(data) - skipped) == data[skipped:]


def test_a_spool_does_not_get_the_file_that_is_being_closed(tmp_path, monkeypatch):
    spool_file = SpoolFile(tmp_path)
    last, next_spool = TransactionSpool(spool_file), TransactionSpool(spool_file)
    file = tempfile.TemporaryFile(dir=tmp_path, buffering=0)  # noqa: SIM115
    close = file.close

    def append_and_close():
        """Closing a file releases the GIL, so another thread can run at this point."""
        next_spool.append(b"first")
        close()

    file.close = append_and_close
    with monkeypatch.context() as patch:
        patch.setattr(tempfile, "TemporaryFile", lambda **options: file)
        last.append(b"data")
    last.close()
    assert file.closed
    assert next_spool.read(0, 5) == b"first"


def test_a_closed_spool_frees_its_space_beside_an_open_spool(tmp_path):
    spool_file = SpoolFile(tmp_path)
    lasting, brief = TransactionSpool(spool_file), TransactionSpool(spool_file)
    lasting.append(b"data")
    for _ in range(100):
        brief.append(os.urandom(10_000))
    brief.close()
    if sys.platform == "linux":
        assert os.fstat(lasting.fileno()).st_blocks * 512 < 100_000
    lasting.close()
    brief.append(b"data")
    assert os.fstat(brief.fileno()).st_size == 4, "the last spool takes the file with it"


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_leaves_the_data_of_its_parent(tmp_path):
    """An application can fork, and its child can exit, while its embedded node receives a large transaction."""
    spool = TransactionSpool(SpoolFile(tmp_path))
    position = spool.append(b"data")
    if not (child := os.fork()):
        try:
            del spool
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    assert spool.read(position, 4) == b"data"


@pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning")
def test_the_garbage_collector_may_close_the_file_first(tmp_path):
    spool_file = SpoolFile(tmp_path)
    first = TransactionSpool(spool_file)
    first.append(b"data")
    cycle = [TransactionSpool(spool_file)]
    cycle[0].append(b"data")
    cycle.append(cycle)
    del first, cycle
    gc.collect()
