"""Large transactions that span several log entries.

A large transaction is a *fragment sequence*: a series of FragmentCommands, followed by a CommitCommand. Applying a
fragment writes its records under the transaction's tid. The records are invisible, because reads stop at the last
committed tid, which is lower. The CommitCommand checks all fragments for conflicts and advances the last tid,
which makes all the records visible atomically.

A sequence may allow other entries of the same leader to be *interleaved*, so that small commits do not wait for
the whole sequence. Interleaved commits have lower tids than the sequence, so its records stay invisible. If an
interleaved commit changes an object of the sequence, that commit succeeds and the sequence gets a conflict. Read
checks come last, and interleaving stops at the first fragment that contains read checks.

Any other entry, such as the first entry of a new leader, aborts the sequence. Its records are then *orphaned*, and
later entries remove them one page at a time. Meanwhile the last tid may pass the tid of the orphaned records, so a
read that finds a record written by a fragment must check whether the record is orphaned.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field

from raftstorage.node.engine.types import MAX_CONFLICTS, Conflict
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.proto import storage_pb2 as pb


@dataclass
class FragmentSequence:
    """The state of a transaction for which some fragments have been applied.

    Attributes:
        transaction_id: The id of the transaction.
        tid: The tid under which the records are written.
        first_index: The log index of the first fragment, which uniquely identifies the sequence.
        count: The number of fragments applied.
        pages: The number of oid pages written.
        paged_oids: The number of oids in those pages.
        new_objects: The number of objects that the transaction creates.
        highest_oid: The highest oid written.
        unfinished_oid: The oid of the record whose data continues in the next entry.
        rejection: Why the transaction cannot commit. If this is set, its records have been orphaned.
        missing_blob_oid: The object whose missing blob upload caused the rejection.
        write_conflicts: The first MAX_CONFLICTS conflicts of the records.
        read_conflicts: The first MAX_CONFLICTS conflicts of the read checks.
        allows_interleaving: Whether other entries may come between the fragments.
    """

    transaction_id: bytes
    tid: bytes
    first_index: int
    count: int = 0
    pages: int = 0
    paged_oids: int = 0
    new_objects: int = 0
    highest_oid: int = -1
    unfinished_oid: bytes = b""
    rejection: str = ""
    missing_blob_oid: bytes = b""
    write_conflicts: list[Conflict] = field(default_factory=list)
    read_conflicts: list[Conflict] = field(default_factory=list)
    allows_interleaving: bool = False

    def is_continued_by(self, command: pb.Command) -> bool:
        """Return whether `command` is the next fragment of this sequence, or its final commit."""
        kind = command.WhichOneof("kind")
        if kind == "fragment":
            part = command.fragment
            # Fragments after the first are built before the tid is chosen, so their tid may be empty.
            same = part.tid in (b"", self.tid)
            return same and (part.transaction_id, part.number) == (self.transaction_id, self.count)
        commit = command.commit
        expected = self.transaction_id, self.tid, self.count
        return kind == "commit" and (commit.transaction_id, commit.tid, commit.fragments) == expected

    def can_interleave(self, entry: Entry, command: pb.Command) -> bool:
        """Return whether `entry`, which does not belong to this sequence, may come between its fragments."""
        if not self.allows_interleaving or entry.kind is EntryKind.NOOP:
            return False
        kind: str | None = command.WhichOneof("kind")
        if kind != "commit":
            return kind != "fragment"
        commit = command.commit
        return commit.fragments == 0 and commit.transaction_id != self.transaction_id and commit.tid < self.tid

    def add_conflicts(self, conflicts: list[Conflict]) -> None:
        """Record conflicts, keeping at most MAX_CONFLICTS write conflicts and as many read conflicts."""
        if not conflicts:
            return
        for kept, reading in ((self.write_conflicts, False), (self.read_conflicts, True)):
            more = [each for each in conflicts if each.is_read_conflict == reading]
            kept += more[: MAX_CONFLICTS - len(kept)]

    def conflicts(self, last: list[Conflict], restoring: bool) -> tuple[Conflict, ...]:
        """Return the conflicts of the whole transaction, given those of its `last` entry.

        Write conflicts are ignored for a restore.
        """
        if not (last or self.write_conflicts or self.read_conflicts):
            return ()
        written = [] if restoring else self.write_conflicts + [each for each in last if not each.is_read_conflict]
        read = self.read_conflicts + [each for each in last if each.is_read_conflict]
        return tuple((written + read)[:MAX_CONFLICTS])

    def encode(self) -> bytes:
        """Serialize the sequence as JSON. The keys are part of the storage format and must not change."""
        plain = {
            "identity": self.transaction_id.hex(),
            "tid": self.tid.hex(),
            "first": self.first_index,
            "count": self.count,
            "pages": self.pages,
            "paged": self.paged_oids,
            "objects": self.new_objects,
            "highest": self.highest_oid,
            "unfinished": self.unfinished_oid.hex(),
            "refused": self.rejection,
            "missing": self.missing_blob_oid.hex(),
            "written": _encode_conflicts(self.write_conflicts),
            "read": _encode_conflicts(self.read_conflicts),
        }
        if self.allows_interleaving:
            plain["loose"] = True  # Older releases never interleave and do not accept this key.
        return json.dumps(plain, sort_keys=True, separators=(",", ":")).encode()


def decode_sequence(value: bytes) -> FragmentSequence:
    """Decode the output of `FragmentSequence.encode`."""
    plain = json.loads(value)
    return FragmentSequence(
        transaction_id=bytes.fromhex(plain["identity"]),
        tid=bytes.fromhex(plain["tid"]),
        first_index=plain["first"],
        count=plain["count"],
        pages=plain["pages"],
        paged_oids=plain["paged"],
        new_objects=plain["objects"],
        highest_oid=plain["highest"],
        unfinished_oid=bytes.fromhex(plain.get("unfinished", "")),
        rejection=plain["refused"],
        missing_blob_oid=bytes.fromhex(plain.get("missing", "")),
        write_conflicts=_decode_conflicts(plain["written"], is_read_conflict=False),
        read_conflicts=_decode_conflicts(plain["read"], is_read_conflict=True),
        allows_interleaving=plain.get("loose", False),
    )


def _encode_conflicts(conflicts: list[Conflict]) -> list[list[str]]:
    return [[conflict.oid.hex(), conflict.serial.hex(), conflict.expected.hex()] for conflict in conflicts]


def _decode_conflicts(encoded: list[list[str]], *, is_read_conflict: bool) -> list[Conflict]:
    return [
        Conflict(bytes.fromhex(oid), bytes.fromhex(serial), bytes.fromhex(expected), is_read_conflict)
        for oid, serial, expected in encoded
    ]
