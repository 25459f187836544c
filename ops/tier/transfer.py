"""Uploads of blobs to the blob store, and checks of their objects."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence
from typing import IO, TypeVar

import google_crc32c
from raftstorage.ops.tier.cluster import OffloadedBlob
from raftstorage.proto.stores.interface import Missing, Store, Unavailable

Item = TypeVar("Item")
Result = TypeVar("Result")

COPY_BYTES = 1 << 20
#: The number of blobs that are transferred concurrently, to hide the latency of the store.
MAX_CONCURRENT_TRANSFERS = 8
#: How often `map_concurrently` calls its `on_wait` function.
WAIT_SECONDS = 1.0


def map_concurrently(
    function: Callable[[Item], Result], items: Sequence[Item], on_wait: Callable[[], object] = lambda: None
) -> list[Result]:
    """Return the result of `function` for each item. After an error, no more calls start, and it is raised.

    The calls run in daemon threads. Unlike those of a `ThreadPoolExecutor`, they do not keep an interrupted
    command from exiting while the store hangs. The calling thread calls `on_wait` periodically.
    """
    waiting = deque(enumerate(items))
    results: dict[int, Result] = {}
    errors: list[BaseException] = []
    condition = threading.Condition()
    running = min(MAX_CONCURRENT_TRANSFERS, len(items))

    def work() -> None:
        nonlocal running
        try:
            while True:
                with condition:
                    if errors or not waiting:
                        return
                    position, item = waiting.popleft()
                results[position] = function(item)
        except BaseException as error:  # a panic in the bucket's native client is not an Exception
            errors.append(error)
        finally:
            with condition:
                running -= 1
                condition.notify()

    for _ in range(running):
        threading.Thread(target=work, name="raftstorage-blob-transfer", daemon=True).start()
    try:
        while True:
            with condition:
                if condition.wait_for(lambda: not running, WAIT_SECONDS):
                    break
            on_wait()
    except BaseException as error:
        errors.append(error)
    if errors:
        raise errors[0]
    return [results[position] for position in range(len(items))]


def find_defect(store: Store, blob: OffloadedBlob) -> str:
    """Read a blob's whole object, and return how it differs from the blob, or "" if the object is intact."""
    size = checksum = 0
    try:
        for data in store.stream(str(blob.key)):
            size += len(data)
            checksum = google_crc32c.extend(checksum, data)
    except Missing:
        return "is missing"
    if size != blob.size:
        return f"has {size} bytes instead of {blob.size}"
    return "" if checksum == blob.crc32c else "does not match its checksum"


def upload(store: Store, blob: OffloadedBlob, file: IO[bytes]) -> None:
    """Write a verified copy of a blob to its object, and read the object back.

    Raises Unavailable if the store does not return what was written, and other StoreErrors.
    """
    file.seek(0)
    with store.open_writer(str(blob.key), blob.size) as writer:
        while data := file.read(COPY_BYTES):
            writer.write(data)
    if defect := find_defect(store, blob):
        raise Unavailable(f"{store.name}/{blob.key} {defect} right after it was written")
