"""A client process that writes and reads one large blob, and measures its own memory use.

    python -m tests.support.blob_client ADDRESSES DIRECTORY MEGABYTES

It writes the blob with one storage, and reads it with another storage whose blob directory is empty. It prints one
line of JSON. `write` and `read` each contain `growth` (peak additional memory in bytes) and `seconds`. `same` is
true if the data read equals the data written.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from pathlib import Path

from raftstorage.client import ClientStorage

from tests.support.commits import commit_blob
from tests.support.memory import PeakMemoryMeter

#: The file is sparse. Each block of this size starts with its number, so that all blocks differ.
BLOCK = 1 << 20


def make(path: Path, megabytes: int) -> None:
    with path.open("wb") as file:
        file.truncate(megabytes * BLOCK)
        for number in range(megabytes):
            file.seek(number * BLOCK)
            file.write(number.to_bytes(8) * 512)


def has_expected_content(path: Path, megabytes: int) -> bool:
    rest = bytes(BLOCK - 4096)
    with path.open("rb") as file:
        for number in range(megabytes):
            if file.read(BLOCK) != number.to_bytes(8) * 512 + rest:
                return False
        return file.read(1) == b""


def measured(work: Callable[[], object]) -> dict[str, float]:
    meter, begun = PeakMemoryMeter("self"), time.monotonic()
    work()
    return {"growth": meter.peak_growth(), "seconds": time.monotonic() - begun}


def main(addresses: str, directory: str, megabytes: int) -> None:
    base = Path(directory)
    source = base / "source"
    writer = ClientStorage(addresses, blob_dir=base / "writer")
    reader = ClientStorage(addresses, blob_dir=base / "reader", consistency="linearizable")

    def load() -> None:
        reader.sync(True)
        found.append(Path(reader.loadBlob(*stored[-1])))

    stored: list[tuple[bytes, bytes]] = []
    found: list[Path] = []
    make(source, 1)
    stored.append(commit_blob(writer, source))
    load()  # warm up, so that lazy imports and allocations are not measured
    make(source, megabytes)
    write = measured(lambda: stored.append(commit_blob(writer, source)))
    read = measured(load)
    print(json.dumps({"write": write, "read": read, "same": has_expected_content(found[-1], megabytes)}))
    writer.close()
    reader.close()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
