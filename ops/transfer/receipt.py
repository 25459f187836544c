"""The receipt of the latest import or export. It is stored next to the Data.fs, or to the ZConfig file of an
import's source, with the suffix `.position`.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from google.protobuf.message import DecodeError
from raftstorage.ops.transfer.datafs_reader import Corruption, DataFile
from raftstorage.ops.transfer.findings import Findings
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.epochs import Position


class Receipt(NamedTuple):
    """Records that the storage was equal to a cluster at `position`, apart from `findings`.

    `findings` is None if they must be collected again: they were too many, an older release wrote the receipt, or
    the source now has other settings, with which it may have other blobs.

    `lacks_garbage` means that the target had collected objects that the source still had. An undo or a restore in
    the source can make them reachable again, so the next run must compare in full.

    `corruptions` lists the ranges of the file that imports have skipped. It is None if an older release wrote the
    receipt.

    `has_beginning` is False if `--since` has left out the source's first transactions. It is None if that is
    unknown, as in the receipt of an older release.
    """

    position: Position
    findings: Findings | None
    lacks_garbage: bool = False
    corruptions: Sequence[Corruption] | None = None
    has_beginning: bool | None = None


class ReceiptFile:
    """Stores the receipt for the Data.fs or the ZConfig file at `path`.

    Args:
        final_path: The name that a new file will get.
        settings: Changes whenever the storage may find its blobs elsewhere.
        is_data_file: Only the receipt of a Data.fs can prove that its storage has only been appended to.
    """

    def __init__(
        self, path: Path, final_path: Path | None = None, *, settings: str = "", is_data_file: bool = True
    ) -> None:
        self._data_path = path
        self._path = Path(f"{final_path or path}.position")
        self._settings = settings
        self.is_data_file = is_data_file

    @property
    def is_writable(self) -> bool:
        return os.access(self._path.parent, os.W_OK)

    def load(self) -> Receipt | None:
        """Return the receipt, if there is one, and unless its Data.fs has changed other than by appending."""
        with suppress(OSError, ValueError, KeyError, TypeError, DecodeError):
            fields = json.loads(self._path.read_bytes())
            position = Position.from_message(pb.Position.FromString(bytes.fromhex(fields["position"])))
            if not self.is_data_file or self._is_only_appended_to(fields["end"], position.last_tid):
                findings = _decode_findings(fields) if fields.get("settings") == self._settings else None
                ranges = fields.get("corruptions")
                corruptions = None if ranges is None else [Corruption(*each) for each in ranges]
                return Receipt(
                    position, findings, fields["lacks_garbage"], corruptions, fields.get("has_beginning")
                )
        return None

    def remove_if_invalid(self) -> None:
        """Remove the receipt of an earlier file, which an unfinished export could make valid again."""
        if self.load() is None:
            with suppress(OSError):
                self._path.unlink()

    def _is_only_appended_to(self, end: int, last: bytes) -> bool:
        """Return whether the transaction `last` still ends at `end`. A pack that removes anything moves it."""
        with DataFile(self._data_path) as file:
            return file.has_transaction_ending_at(end, last)

    def save(self, receipt: Receipt, end: int) -> None:
        """Store the receipt if possible. Its last transaction ends at the offset `end`."""
        fields: dict[str, Any] = {
            "end": end,
            "has_beginning": receipt.has_beginning,
            "lacks_garbage": receipt.lacks_garbage,
            "position": receipt.position.to_message().SerializeToString().hex(),
        }
        if receipt.findings is not None:  # older releases ignore a receipt without `missing_blobs`
            fields |= {"settings": self._settings, **_encode_findings(receipt.findings)}
        if receipt.corruptions is not None:
            fields["corruptions"] = [(each.offset, each.size, each.reason) for each in receipt.corruptions]
        with suppress(OSError):
            self._path.unlink(missing_ok=True)  # never write through a link, or into another user's file
            with self._path.open("x") as file:
                json.dump(fields, file)


def _encode_findings(findings: Findings) -> dict[str, Any]:
    return vars(findings) | {
        "missing_blobs": [(oid.hex(), tid.hex()) for oid, tid in findings.missing_blobs],
        "truncated_tids": [tid.hex() for tid in findings.truncated_tids],
        "referenced_databases": sorted(findings.referenced_databases),
    }


def _decode_findings(fields: dict[str, Any]) -> Findings:
    return Findings(
        missing_blobs=[(bytes.fromhex(oid), bytes.fromhex(tid)) for oid, tid in fields["missing_blobs"]],
        truncated_tids=[bytes.fromhex(tid) for tid in fields["truncated_tids"]],
        unchecked_records=fields["unchecked_records"],
        is_compressed=fields["is_compressed"],
        is_transformed=fields["is_transformed"],
        referenced_databases=set(fields["referenced_databases"]),
    )
