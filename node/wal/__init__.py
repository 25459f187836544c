r"""The write-ahead log (WAL): checksummed segment files, with group commit and compaction by whole segments.

The log is a directory of files named `<sequence>.segment`, numbered from 1. Segments are preallocated, so that a
sync need not update the file size, and zeros are written ahead of small appends. All integers are big-endian. The
current format is version 2:

    segment = header | record ... record | zeros
    header  = magic "RaftWAL\0" | format u32 | sequence u64 | size u64 | first index u64 | previous end u64
              | salt 16 bytes | CRC32C u32 of the preceding fields
    record  = length of payload u32 | type u8 | CRC32C u32 | payload

`size` is the length of the file, which is smaller than usual if disk space was low. `first index` is the index of
the next entry at the time the segment was created. `previous end` is the offset just past the last record of the
previous segment. A record's checksum covers the segment's salt and the record's offset, length, type and payload,
so it detects both stale data in reused disk blocks and misdirected writes. The record types are:

    1 STATE   term u64, vote u64                    the first record of a segment; also written on each change
    2 ENTRY   term u64, index u64, kind u8, data    replaces any earlier entries from `index` on
    3 MARK    its own offset u64                    all earlier records are durable
    4 BASE    index u64, term u64                   the last entry that a durable snapshot covers; the second
                                                    record of a segment, and also written on each change

Each write is one batch: a mark followed by states, entries and bases, with one `pwrite` and one `fdatasync`. A
batch is synced before the next batch starts. Opening or closing the log also writes a mark, and a new segment's
`previous end` acts as a mark for the previous segment. Recovery decides by what follows the last valid record:

    only zeros                  the log ends cleanly
    invalid data, no mark       a crash tore the last batch, which was never reported durable: truncate it
    invalid data, then a mark   a durable record is corrupt: raise WalCorrupt

Recovery also raises WalCorrupt for invalid data in any segment but the last, for a file shorter than `size`, and
for an invalid preamble (header, STATE and BASE), which is durable before the segment gets its final name.

Compaction has three steps, and a crash during any step leaves either the old or the new state. `write_base` makes
a BASE record durable, `compact` hides the entries from readers, and `remove_obsolete_segments` deletes the
segments that hold only compacted entries, oldest first, and syncs the directory. The base never moves backward,
and no entry is written at or below it. Recovery accepts any first sequence number. After a missing segment it
starts over with the next segment, at that segment's `first index` or at the lowest index that a later record
replaces. The latest BASE must cover all earlier entries; otherwise entries are missing and recovery raises
WalCorrupt. Entries that the BASE covers are skipped even if they are still on disk.

Installing a snapshot (`reset`) creates a segment whose BASE is the entry just before its `first index`. Such a
segment is self-contained: older segments are ignored, whatever indexes they hold. (A segment created when the base
equals the last entry looks the same and means the same.)

Format 1 had no BASE records. Its segments are read as a complete log with base (0, 0). They are never appended to:
opening the log starts a new segment.

Two faults cannot be detected here. First, if the last batch before a crash was synced and later corrupted, or if
the end of the last segment was zeroed, it looks like a torn write, and the node loses entries or a vote that it
had acknowledged. Second, a log whose last segments were deleted looks like a shorter log. `datadir.log_check`
detects the second fault, and detects the first if the engine has flushed more entries than the log holds.

Data read at startup may exist only in the page cache, either because the process was killed between write and
sync, or because a failed sync marked unwritten pages as clean. Opening the log therefore rewrites the last batch,
zeros the rest of the segment, and syncs before it treats the batch as durable.
"""

from raftstorage.node.wal.format import WalCorrupt, WalError
from raftstorage.node.wal.wal import EntryFingerprint, Wal

__all__ = ["EntryFingerprint", "Wal", "WalCorrupt", "WalError"]
