"""Every way to read a segment returns what was written, wherever its frames and index blocks end."""

from contextlib import suppress
from itertools import product

import pytest
import zstandard
from raftstorage.client.backup import segment
from raftstorage.client.backup.segment import (
    BlobInfo,
    BlockCache,
    OidList,
    PackEvent,
    Revision,
    Segment,
    SegmentWriter,
    TransactionHeader,
    parse_frame,
)
from raftstorage.client.backup.stores import Corrupt, DirectoryStore
from raftstorage.proto.joint import JointPart
from raftstorage.proto.tids import Z64

OIDS = [number.to_bytes(8) for number in range(8)]
TIDS = [number.to_bytes(8) for number in range(20)]


def make_transactions(rng):
    """Return the items of each transaction, by tid. Z64 has the pack event before the first transaction."""
    blobs = [None, None, *(BlobInfo(rng.randbytes(32), size, rng.getrandbits(32)) for size in range(4))]
    transactions = {Z64: [PackEvent(TIDS[1], False, OidList(b""))]}
    for number, tid in enumerate(TIDS[2::2]):
        items = transactions[tid] = [TransactionHeader(tid, " p\n"[number % 3], *map(rng.randbytes, (0, 3, 9)))]
        if number % 2:
            items[0] = items[0]._replace(joint_part=JointPart(number % 3, 3))
        for oid in rng.sample(OIDS[1:-1], number % 6):
            data = rng.randbytes(rng.choice((0, 5, 200)))
            revision = Revision(oid, data, rng.choice((b"", TIDS[2])), rng.choice(blobs))
            items.append(Revision(oid, None) if rng.random() < 0.2 else revision)
        if number % 4 == 0:
            items.append(PackEvent(tid, True, OidList(b"".join(OIDS[:number]))))
    return transactions


def write_segment(path, items):
    with path.open("wb") as file:
        writer = SegmentWriter(file.write)
        add = {
            TransactionHeader: writer.add_transaction,
            Revision: writer.add_revision,
            PackEvent: writer.add_pack_event,
        }
        for item in items:
            add[type(item)](item)
        return writer.close({})


def open_segment(path, summary):
    return Segment(DirectoryStore(path.parent), path.name, summary.size, summary.sha256, BlockCache(), int)


@pytest.mark.parametrize(
    ("frame_bytes", "block_entries", "tail_bytes"), [(1, 1, 8), (300, 3, 400), (1000, 100, 500), (9999, 100, 9999)]
)
def test_reads_match_the_written_items(tmp_path, rng, monkeypatch, frame_bytes, block_entries, tail_bytes):
    monkeypatch.setattr(segment, "FRAME_BYTES", frame_bytes)
    monkeypatch.setattr(segment, "INDEX_BLOCK_ENTRIES", block_entries)
    monkeypatch.setattr(segment, "TAIL_BYTES", tail_bytes)
    transactions = make_transactions(rng)
    items = [item for each in transactions.values() for item in each]
    revisions = {
        (each.oid, tid): each for tid in transactions for each in transactions[tid] if type(each) is Revision
    }
    summary = write_segment(path := tmp_path / "segment", items)
    file, blobs = open_segment(path, summary), [each.blob[:2] for each in revisions.values() if each.blob]

    file.check()
    assert (summary.size, summary.records) == (path.stat().st_size, len(revisions))
    assert (summary.transactions, summary.blobs) == (len(transactions) - 1, len(blobs))
    assert list(file.read_all()) == items
    assert list(file.blobs()) == sorted(set(blobs))
    assert [entry[:2] for entry in file.index_entries()] == sorted(revisions)
    assert file.highest_oid() == max(revisions)[0]
    for oid, before in product(OIDS, TIDS):
        entry = file.find(oid, before)
        key = max((each for each in revisions if each[0] == oid and each[1] < before), default=None)
        assert (entry and entry[:2]) == key
        if entry:
            assert (file.load(entry), entry.deleted) == (revisions[key], revisions[key].data is None)
    for number, start in enumerate(TIDS):
        assert file.last_transaction(start) == max(tid for tid in transactions if tid <= start)
        assert file.find_header(start) == (transactions[start][0] if number and start in transactions else None)
        for stop in TIDS[number::5]:
            expected = [item for tid in transactions if start <= tid <= stop for item in transactions[tid]]
            assert list(file.items(start, stop)) == expected


def test_a_changed_byte_or_a_wrong_size_is_detected(tmp_path):
    summary = write_segment(path := tmp_path / "segment", [TransactionHeader(TIDS[1]), Revision(Z64, b"record")])
    data = path.read_bytes()
    changed = (data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in range(len(data)))
    for damaged in (*changed, b"", data[:4], data[:-1], data + b"\0"):
        path.write_bytes(damaged)
        with pytest.raises(Corrupt):
            open_segment(path, summary).check()
        with pytest.raises(Corrupt):
            list(open_segment(path, summary).read_all())


@pytest.mark.parametrize("damage", ["a flipped bit", "zeros", "a flipped bit in a frame that denies its checksum"])
def test_a_partial_read_of_a_damaged_file_is_right_or_refused(tmp_path, rng, monkeypatch, damage):
    """These reads do not compare the file's digest, so they rely on the checksum of each frame."""
    monkeypatch.setattr(segment, "FRAME_BYTES", 1)
    revision = Revision(OIDS[1], rng.randbytes(20), blob=BlobInfo(bytes(32), 1, 2))
    items = [TransactionHeader(TIDS[1]), revision]
    summary = write_segment(path := tmp_path / "segment", items)
    intact = path.read_bytes()
    reads = [
        (lambda file: list(file.items(Z64, TIDS[1])), items),
        (lambda file: file.find_header(TIDS[1]), items[0]),
        (lambda file: file.load(file.find(OIDS[1], TIDS[2])), revision),
        (lambda file: [entry[:2] for entry in file.index_entries()], [(OIDS[1], TIDS[1])]),
        (lambda file: list(file.blobs()), [(bytes(32), 1)]),
        (lambda file: file.last_transaction(TIDS[2]), TIDS[1]),
        (Segment.highest_oid, OIDS[1]),
    ]
    for at in range(len(intact)):
        data = bytearray(intact)
        data[at] = 0 if damage == "zeros" else data[at] ^ 1 << rng.randrange(8)
        if "checksum" in damage:
            data[intact.rindex(zstandard.FRAME_HEADER, 0, at + 4) + 4] &= ~4
        path.write_bytes(data)
        for read, expected in reads:
            with suppress(Corrupt):
                assert read(open_segment(path, summary)) == expected, at


def test_a_footer_that_points_to_another_frame_is_corruption(tmp_path):
    """Such a frame has a valid checksum. The first frame is text, and the index blocks are not even UTF-8."""
    items = [TransactionHeader(b"\x03\xf0" * 4), Revision(Z64, b"record", blob=BlobInfo(b"\xff" * 32, 1, 2))]
    summary = write_segment(path := tmp_path / "segment", items)
    body = path.read_bytes()[:-8]
    *others, _directory = (at for at in range(len(body)) if body.startswith(zstandard.FRAME_HEADER, at))
    assert len(others) == 4
    for at in others:
        path.write_bytes(body + (len(body) - at).to_bytes(4, "little") + b"RSB1")
        with pytest.raises(Corrupt, match="segment is corrupt: its footer"):
            open_segment(path, summary).highest_oid()


def test_a_list_of_oids_is_a_sequence():
    oids = OidList(b"".join(OIDS))
    assert (len(oids), list(oids), oids[-1]) == (len(OIDS), OIDS, OIDS[-1])


def test_the_cache_evicts_the_least_recently_used_blocks(monkeypatch):
    monkeypatch.setattr(segment, "MAX_CACHE_BYTES", 4)
    cache = BlockCache()

    def put(name, size=2):
        cache.put((name, 0), bytes(size))
        return "".join(each for each in "edcba" if cache.get((each, 0)))  # this uses "a" last

    assert [put("a"), put("b"), put("b"), put("c")] == ["a", "ba", "ba", "ca"]
    cache.retain({"c"})
    assert [put("d"), put("e", 5)] == ["dc", "e"]


@pytest.mark.parametrize("target", ["another record", "a header", "the middle of a line", "the end of the frame"])
def test_an_index_entry_that_misses_its_record_is_corruption(tmp_path, target):
    items = [TransactionHeader(TIDS[1], " ", b"", b"", b""), Revision(OIDS[1], b"a"), Revision(OIDS[2], b"b")]
    summary = write_segment(path := tmp_path / "segment", items)
    file = open_segment(path, summary)
    entry, other = file.index_entries()
    offset = {
        "another record": other.offset,
        "a header": 0,
        "the middle of a line": entry.offset + 1,
        "the end of the frame": len(file.read_frame(entry.frame, entry.size)),
    }[target]
    assert file.load(entry) == items[1]
    with pytest.raises(Corrupt):
        file.load(entry._replace(offset=offset))


@pytest.mark.parametrize("metadata", [b"1", b'{"user": 1}', b'{"extension": 1}', b"[" * 200_000], ids=len)
def test_malformed_metadata_is_refused(metadata):
    with pytest.raises(ValueError):
        parse_frame(b"transaction 0000000000000001 %b\n" % metadata)


@pytest.mark.parametrize("joint", [b"2", b"[2]", b"[0, 0]", b"[-1, 2]", b'[0, "2"]', b"[0, 4294967296]"])
def test_a_malformed_part_of_a_joint_commit_is_refused(joint):
    with pytest.raises(ValueError, match="joint commit"):
        parse_frame(b'transaction 0000000000000001 {"joint": %b}\n' % joint)


def test_a_negative_record_size_does_not_move_the_parser_back():
    with pytest.raises(ValueError, match="negative size"):
        parse_frame(b"record 0000000000000001 -29\n", limit=10)
