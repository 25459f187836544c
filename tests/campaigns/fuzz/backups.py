"""Harnesses for the files of a backup: segments, manifests, cuts, and their encryption."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import zstandard
from raftstorage.client.backup import age
from raftstorage.client.backup.cuts import Cut, CutEntry, CutFiles
from raftstorage.client.backup.manifest import (
    CorruptManifest,
    Manifest,
    SegmentInfo,
    encode_manifest,
    read_manifest,
)
from raftstorage.client.backup.name_record import NameRecord
from raftstorage.client.backup.segment import (
    BlobInfo,
    BlockCache,
    Item,
    OidList,
    PackEvent,
    Revision,
    Segment,
    SegmentWriter,
    TransactionHeader,
    parse_frame,
)
from raftstorage.client.backup.stores import BackupError, Corrupt, DirectoryStore
from raftstorage.proto.epochs import Epoch, Position
from raftstorage.proto.periods import WrongPeriod
from raftstorage.proto.tids import MAX_TID, Z64
from ZODB.utils import p64

from tests.campaigns.fuzz.harness import DamageHarness, Harness, damage, overwrite

FIRST, LAST = p64(0x03F0 << 48), p64(0x03F1 << 48)
BLOB = BlobInfo(b"d" * 32, 5, 6)
REVISION = Revision(p64(1), b"with a blob", FIRST, BLOB)
ITEMS = [
    TransactionHeader(FIRST, "p", b"user", b"note", b"extension"),
    Revision(p64(1), b"record"),
    TransactionHeader(LAST),
    REVISION,
    Revision(p64(2), None),
    PackEvent(FIRST, True, OidList(p64(3) + p64(4))),
]
NAME_RECORD = NameRecord("id", 1, 1.5)
MANIFEST = Manifest(
    "backup",
    number=1,
    parts=[SegmentInfo("segments/a.zst", Z64, LAST, FIRST, 1, 2, "digest", 3, 4, 5)],
    recorded=Position(LAST, 1, (Epoch(b"id", FIRST, 1),)),
    wrong_periods=(WrongPeriod(FIRST, LAST, 1, 2),),
    name_record=NAME_RECORD,
)


def write_segment(items: Sequence[Item]) -> bytes:
    writer = SegmentWriter((data := bytearray()).extend)
    add = {
        TransactionHeader: writer.add_transaction,
        Revision: writer.add_revision,
        PackEvent: writer.add_pack_event,
    }
    for item in items:
        add[type(item)](item)
    writer.close({})
    return bytes(data)


def open_segment(directory: Path, content: bytes, intact: bytes) -> Segment:
    """Open a file with this `content`, for which the manifest has the size and checksum of `intact`."""
    overwrite(directory / "segment", content)
    checksum = hashlib.sha256(intact).hexdigest()
    return Segment(DirectoryStore(directory), "segment", len(intact), checksum, BlockCache(), lambda size: None)


class DamagedSegment(DamageHarness):
    """Each partial read gives the original data or fails. A complete read detects all damage."""

    modules = ("client.backup.segment",)
    allowed_errors = (Corrupt,)

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._intact = write_segment(ITEMS)

    def check(self, data: bytes) -> bool:
        segment = open_segment(self._directory, damaged := damage(self._intact, data), self._intact)
        for read, expected in (
            (lambda: list(segment.items(Z64, MAX_TID)), ITEMS),
            (lambda: segment.load(segment.find(REVISION.oid, MAX_TID)), REVISION),
            (lambda: [entry.tid for entry in segment.index_entries()], [FIRST, LAST, LAST]),
            (lambda: list(segment.blobs()), [(BLOB.digest, BLOB.size)]),
            (lambda: segment.last_transaction(MAX_TID), LAST),
        ):
            with suppress(Corrupt):
                assert read() == expected, "a partial read gives wrong data"
        assert (list(segment.read_all()), damaged) == (ITEMS, self._intact), "a complete read misses the damage"
        return True


class Frames(Harness):
    """The contents of a frame whose checksum is valid. `Segment` reports the allowed errors as corruption."""

    modules = ("client.backup.segment",)
    allowed_errors = ValueError, IndexError, KeyError
    has_json = True

    def __init__(self, directory: Path) -> None:
        segments = [write_segment(items) for items in (ITEMS, *([item] for item in ITEMS))]
        self.seeds = [zstandard.ZstdDecompressor().decompress(each) for each in segments]

    def check(self, data: bytes) -> bool:
        lines = data.count(b"\n")
        assert len(parse_frame(data, limit=lines + 1)) <= lines, "the parser reads lines repeatedly"
        return True


class SegmentRoundTrips(Harness):
    """A segment keeps whatever a client has committed. An input is a tid, a status, and fields between bars."""

    modules = ("client.backup.segment",)
    allowed_errors = ()

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.seeds = [FIRST + b" user|note|extension|record"]

    def check(self, data: bytes) -> bool:
        data = data.ljust(9)
        user, note, extension, record, *_ = (data[9:] + b"|||").split(b"|")
        items = [TransactionHeader(data[:8], chr(data[8]), user, note, extension), Revision(p64(1), record)]
        written = write_segment(items)
        assert list(open_segment(self._directory, written, written).read_all()) == items, "the round trip differs"
        return True


class DamagedManifest(DamageHarness):
    """All damage of a manifest is reported as corruption, from which a backup run can recover."""

    modules = ("client.backup.manifest",)
    allowed_errors = (CorruptManifest,)

    def __init__(self, directory: Path) -> None:
        self._path, self._store = directory / MANIFEST.file_name, DirectoryStore(directory)
        self._intact = encode_manifest(MANIFEST)

    def check(self, data: bytes) -> bool:
        overwrite(self._path, damaged := damage(self._intact, data))
        assert (read_manifest(self._path.name, self._store), damaged) == (MANIFEST, self._intact), (
            "damage is missed"
        )
        return True


def remove_checksum(content: bytes) -> bytes:
    return content.rpartition(b' "sha256"')[0]


def add_checksum(body: bytes) -> bytes:
    return b'%b "sha256": "%b"\n}\n' % (body, hashlib.sha256(body).hexdigest().encode())


class Manifests(Harness):
    """The decoding of a manifest whose checksum is valid. The decoded values are trusted."""

    modules = "client.backup.manifest", "client.backup.name_record"
    allowed_errors = (BackupError,)
    has_json = True

    def __init__(self, directory: Path) -> None:
        self._path, self._store = directory / MANIFEST.file_name, DirectoryStore(directory)
        self.seeds = [remove_checksum(encode_manifest(each)) for each in (MANIFEST, Manifest("empty", number=1))]

    def check(self, data: bytes) -> bool:
        overwrite(self._path, add_checksum(data))
        assert read_manifest(self._path.name, self._store).number == 1, "the manifest has another number"
        return True


class Cuts(Harness):
    """Like `Manifests`, for a cut."""

    modules = "client.backup.cuts", "client.backup.manifest", "client.backup.name_record"
    allowed_errors = (BackupError,)
    has_json = True

    def __init__(self, directory: Path) -> None:
        self._cuts = CutFiles(DirectoryStore(directory))
        self._cuts.publish(Cut(1.5, [CutEntry("", "shop", LAST, FIRST, "backup", name_record=NAME_RECORD)]))
        (self._path,) = directory.iterdir()
        self.seeds = [remove_checksum(self._path.read_bytes())]

    def check(self, data: bytes) -> bool:
        overwrite(self._path, add_checksum(data))
        assert [cut.number for cut in self._cuts.read_all()] == [1], "the cut is skipped"
        return True


class EncryptedFiles(Harness):
    """No changed file can be decrypted."""

    modules = ("client.backup.age",)
    allowed_errors = (age.InvalidFile,)

    def __init__(self, directory: Path) -> None:
        self._identity = age.Identity(bytes(range(32)))
        self._plaintexts = {self._encrypt(plaintext): plaintext for plaintext in (b"", b"abc")}
        self.seeds = list(self._plaintexts)

    def _encrypt(self, plaintext: bytes) -> bytes:
        key, stanza = self._identity.create_file_key()
        header = age.Header.create([stanza, age.Stanza([b"other"], bytes(50))], key, bytes(age.NONCE_BYTES))
        encryptor = age.Encryptor(age.derive_payload_key(key, header.nonce))
        return b"".join([header.encode(), *encryptor.update(plaintext), encryptor.finalize()])

    def check(self, data: bytes) -> bool:
        header = age.Header.parse(data)
        encoded = header.encode()
        assert data.startswith(encoded), "the header is not canonical"
        if (key := self._identity.unwrap_file_key(header)) is None:
            return False
        decryptor = age.Decryptor(age.derive_payload_key(key, header.nonce))
        plaintext = b"".join([*decryptor.update(data[len(encoded) :]), decryptor.finalize()])
        assert plaintext == self._plaintexts.get(data), "a changed file is accepted"
        return True
