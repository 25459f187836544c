"""A manifest keeps every field, and offers exactly the points in time that its segments can restore."""

import json
from dataclasses import fields, replace

import pytest
from raftstorage.client.backup.announcements import encode_bitmap
from raftstorage.client.backup.manifest import (
    Manifest,
    NoSuchMoment,
    SegmentInfo,
    encode_checksummed,
    encode_manifest,
    read_manifest,
)
from raftstorage.client.backup.name_record import NameRecord
from raftstorage.client.backup.stores import DAMAGE_ERRORS, BackupError, DirectoryStore
from raftstorage.proto.epochs import Epoch, Position
from raftstorage.proto.periods import WrongPeriod


def tid(number):
    return number.to_bytes(8)


def make_part(name, after, last, restorable_from, size):
    return SegmentInfo(name, tid(after), tid(last), tid(restorable_from), size, 2, "digest", 3, 4, 5, thinned=True)


def test_every_field_is_stored(tmp_path):
    samples = {"str": "text", "int": 7, "float": 1.5, "bool": True, "bool | None": False, "bytes": tid(9)}
    manifest = replace(
        Manifest(**{each.name: samples[each.type] for each in fields(Manifest) if each.type in samples}),
        parts=[make_part("segment", 1, 3, 2, 100)],
        recorded=Position(tid(5), 4, (Epoch(b"a", tid(1), 2), Epoch(b"b", tid(2), 3, is_restored=True))),
        wrong_periods=(WrongPeriod(tid(1), tid(2), 3, 4),),
        store_periods=(WrongPeriod(tid(5), tid(6), 7, 8),),
        name_record=NameRecord("id", 2, 3.5),
    )
    assert [each.name for each in fields(Manifest) if getattr(manifest, each.name) == each.default] == []
    (tmp_path / manifest.file_name).write_bytes(encode_manifest(manifest))
    assert read_manifest(manifest.file_name, DirectoryStore(tmp_path)) == manifest


@pytest.mark.parametrize(
    "change",
    [
        {"format": None},
        {"number": 1.0},
        {"parts": [{}]},
        {"packed": "not hex"},
        {"recorded": {"epochs": [1]}},
        {"wrong_periods": [[]]},
        {"name_record": [1]},
        {"deleting": {"id": encode_bitmap(b"too short")}},
    ],
    ids=str,
)
def test_a_malformed_manifest_with_a_valid_checksum_is_refused_but_not_called_lost(tmp_path, change):
    manifest = Manifest("id", number=1)
    (tmp_path / manifest.file_name).write_bytes(encode_checksummed(json.loads(encode_manifest(manifest)) | change))
    with pytest.raises(BackupError, match=f"{manifest.file_name}.*not a valid manifest") as raised:
        read_manifest(manifest.file_name, DirectoryStore(tmp_path))
    assert not isinstance(raised.value, DAMAGE_ERRORS)


def test_the_fields_that_an_older_release_omits_have_their_defaults(tmp_path):
    stored = json.loads(encode_manifest(manifest := Manifest("id", number=1)))
    for name in ("recorded", "compared_until", "name_record"):
        stored.pop(name, None)
    (tmp_path / manifest.file_name).write_bytes(encode_checksummed(stored))
    assert read_manifest(manifest.file_name, DirectoryStore(tmp_path)) == manifest


def list_chains(parts, after):
    """Yield every sequence of adjacent segments that begins at the tid `after`."""
    for part in parts:
        if part.after == after:
            yield from ([part, *rest] for rest in ([], *list_chains(parts, part.last)))


def test_the_restorable_points_match_a_search_of_all_chains(rng):
    for _ in range(200):
        spans = [sorted(rng.sample(range(0, 10, 2), 2)) for _ in range(rng.randint(1, 6))]
        parts = [
            make_part(str(number), *span, rng.choice((0, rng.randint(0, 8))), rng.randint(1, 9))
            for number, span in enumerate(spans)
        ]
        manifest, chains, restorable = Manifest("id", parts=parts), list(list_chains(parts, tid(0))), []
        for point in map(tid, range(1, int.from_bytes(manifest.last) + 1)):
            usable = [
                chain
                for chain in chains
                if chain[-1].after < point <= chain[-1].last and all(p.restorable_from <= point for p in chain)
            ]
            assert manifest.can_restore([(point, point)]) == bool(usable)
            if usable:
                restorable.append(point)
                assert manifest.restore_chain(point) in usable
            else:
                with pytest.raises(NoSuchMoment):
                    manifest.restore_chain(point)
            assert manifest.latest_restorable(point) == max(restorable, default=tid(0))
        assert manifest.can_restore(manifest.ranges())
        assert all(not manifest.can_restore([(low, tid(high[-1] + 1))]) for low, high in manifest.ranges())
        intact = {chain[-1] for chain in chains if parts[0] not in chain}
        assert set(manifest.without_segments([parts[0].name]).parts) == intact
