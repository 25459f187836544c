"""Measures the peak size of a full blob cache that 16 processes share: `python -m tests.bench.shared_blob_cache`.

The download is a mock. The workers are evenly loaded, and replace the whole cache every 12.5 seconds.
"""

from __future__ import annotations

import multiprocessing
import os
import tempfile
import time
from contextlib import closing
from pathlib import Path

from raftstorage.client.blobs import BlobDirectory

WORKERS = 16
FILE_BYTES, MAX_CACHED_FILES = 10_000, 1000
DOWNLOADS_PER_WORKER, DOWNLOAD_INTERVAL_SECONDS = 150, 0.2
SAMPLE_INTERVAL_SECONDS = 0.2


def mock_download(oid: bytes, serial: bytes, descriptor: int) -> int:
    return os.write(descriptor, bytes(FILE_BYTES))


def load_blobs(directory: str, oids: range, interval_seconds: float) -> None:
    with closing(BlobDirectory(directory, "0" * 32, mock_download, size=MAX_CACHED_FILES * FILE_BYTES)) as cache:
        for oid in oids:
            cache.load(oid.to_bytes(8), bytes(8))
            time.sleep(interval_seconds)


def main() -> None:
    end = MAX_CACHED_FILES + WORKERS * DOWNLOADS_PER_WORKER
    with tempfile.TemporaryDirectory() as directory, multiprocessing.Pool(WORKERS) as pool:
        load_blobs(directory, range(MAX_CACHED_FILES), 0)
        time.sleep(3)  # recently used files are not evicted
        shares = [range(MAX_CACHED_FILES + number, end, WORKERS) for number in range(WORKERS)]
        result = pool.starmap_async(load_blobs, [(directory, each, DOWNLOAD_INTERVAL_SECONDS) for each in shares])
        peak = 0
        while not result.ready():
            peak = max(peak, sum(1 for _ in Path(directory).glob("*/*.blob")))
            result.wait(SAMPLE_INTERVAL_SECONDS)
        result.get()
    print(f"with {WORKERS} processes, the cache reached {peak / MAX_CACHED_FILES:.2f} times its limit")


if __name__ == "__main__":
    main()
