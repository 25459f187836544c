"""The receipt of the latest import from or export to a Data.fs, which is stored next to it as Data.fs.position."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from google.protobuf.message import DecodeError
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.epochs import Position

from .datafs_reader import Corruption, DataFile

#: An oid and a tid.
RevisionId = tuple[bytes, bytes]


class Receipt(NamedTuple):
    """Records that the file was equal to a cluster at `position`, and that both lacked `missing_blobs`.

    `lacks_garbage` means that the target had collected objects that the source still had. An undo or a restore in
    the source can make them reachable again, so the next run must compare in full.

    `corruptions` lists the ranges of the file that imports have skipped. It is None if an older release wrote the
    receipt.
    """

    position: Position
    missing_blobs: Sequence[RevisionId] = ()
    lacks_garbage: bool = False
    corruptions: Sequence[Corruption] | None = None


class ReceiptFile:
    """Stores the receipt for the Data.fs at `data_path`. `final_path` is the name that a new file will get."""

    def __init__(self, data_path: Path, final_path: Path | None = None) -> None:
        self._data_path = data_path
        self._path = Path(f"{final_path or data_path}.position")

    @property
    def is_writable(self) -> bool:
        return os.access(self._path.parent, os.W_OK)

    def load(self) -> Receipt | None:
        """Return the receipt, if there is one and the Data.fs has only been appended to since.

        The last transaction then still ends at the same offset, which a pack that removes anything changes.
        """
        with suppress(OSError, ValueError, KeyError, TypeError, DecodeError), DataFile(self._data_path) as file:
            fields = json.loads(self._path.read_bytes())
            position = Position.from_message(pb.Position.FromString(bytes.fromhex(fields["position"])))
            if file.has_transaction_ending_at(fields["end"], position.last_tid):
                blobs = [(bytes.fromhex(oid), bytes.fromhex(tid)) for oid, tid in fields["missing_blobs"]]
                ranges = fields.get("corruptions")
                corruptions = None if ranges is None else [Corruption(*each) for each in ranges]
                return Receipt(position, blobs, fields["lacks_garbage"], corruptions)
        return None

    def save(self, receipt: Receipt, end: int) -> None:
        """Store the receipt if possible. Its last transaction ends at the offset `end`."""
        fields = {
            "end": end,
            "lacks_garbage": receipt.lacks_garbage,
            "position": receipt.position.to_message().SerializeToString().hex(),
            "missing_blobs": [(oid.hex(), tid.hex()) for oid, tid in receipt.missing_blobs],
        }
        if receipt.corruptions is not None:
            fields["corruptions"] = [(each.offset, each.size, each.reason) for each in receipt.corruptions]
        with suppress(OSError):
            self._path.unlink(missing_ok=True)  # never write through a link, or into another user's file
            with self._path.open("x") as file:
                json.dump(fields, file)
