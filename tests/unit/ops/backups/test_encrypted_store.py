"""The age format, key files, and `EncryptedStore`."""

import hashlib
import os
import shutil
import subprocess
import zlib
from pathlib import Path

import pytest
from raftstorage.client.backup import age
from raftstorage.client.backup.age import CHUNK_BYTES, ENCRYPTED_CHUNK_BYTES
from raftstorage.client.backup.encryption import HEADER_BYTES
from raftstorage.client.backup.keys import InvalidKeyFile, create_key_file, get_key, read_key_file
from raftstorage.client.backup.locations import open_store, open_subdirectory
from raftstorage.client.backup.manifest import encode_checksummed
from raftstorage.client.backup.stores import Corrupt, DirectoryStore, Exists
from raftstorage.proto.stores import bucket as bucket_module
from raftstorage.proto.util import bech32

SIZES = (0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 2 * CHUNK_BYTES, 17 * CHUNK_BYTES + 5)


@pytest.fixture
def store(tmp_path, key_file):
    return open_store(f"{tmp_path}/store")


def read_all(store, name):
    return b"".join(store.stream(name))


def decrypt(identities, data):
    """Decrypt an age file from any writer. Returns None if no identity matches."""
    header = age.Header.parse(data)
    for identity in identities:
        if file_key := age.Identity(identity).unwrap_file_key(header):
            decryptor = age.Decryptor(age.derive_payload_key(file_key, header.nonce))
            return b"".join(decryptor.update(data[len(header.encode()) :])) + decryptor.finalize()
    return None


@pytest.mark.parametrize("size", SIZES)
def test_sizes_and_ranges_are_those_of_the_plaintext(store, size, rng):
    data = rest = rng.randbytes(size)
    with store.open_writer("file") as file:
        while rest:
            count = rng.choice((0, 1, 5000, CHUNK_BYTES, 3 * CHUNK_BYTES))
            file.write(rest[:count])
            rest = rest[count:]
    assert read_all(store, "file") == data
    assert [each.size for each in store.files("")] == [store.stat("file").size] == [size]
    for start in (*SIZES, rng.randrange(size + 1)):
        for length in SIZES:
            assert store.read("file", start, length) == data[start : start + length]


@pytest.mark.integration
@pytest.mark.skipif(not shutil.which("age"), reason="age is not installed")
def test_files_and_keys_are_compatible_with_the_age_tool(tmp_path, key_file, rng):
    subprocess.run(["age-keygen", "-o", tmp_path / "theirs"], check=True, capture_output=True)
    for key in (key_file, tmp_path / "theirs"):
        store = open_store(f"{key}-store", key)
        for size in SIZES:
            store.create(str(size), data := rng.randbytes(size))
            assert subprocess.check_output(["age", "-d", "-i", key, f"{store.name}/{size}"]) == data
            encrypted = subprocess.check_output(["age", "-e", "-i", key], input=data)
            assert decrypt([store.key.identity], encrypted) == data
        Path(store.name, "0").write_bytes(encrypted)
        with pytest.raises(Corrupt, match="not written by RaftStorage"):
            read_all(store, "0")


@pytest.mark.skipif("AGE_TESTDATA" not in os.environ, reason="set AGE_TESTDATA to age/testdata of C2SP/CCTV")
def test_published_vectors():
    checked = 0
    for path in Path(os.environ["AGE_TESTDATA"]).iterdir():
        text, _, data = path.read_bytes().partition(b"\n\n")
        lines = [line.split(": ", 1) for line in text.decode().splitlines()]
        fields, keys = dict(lines), [value.lower() for name, value in lines if name == "identity"]
        if fields.keys() & {"armored", "passphrase"} or any("-pq-" in key for key in keys):
            continue
        identities = [bech32.decode("age-secret-key-", key) for key in keys]
        try:
            found = decrypt(identities, zlib.decompress(data) if "compressed" in fields else data)
        except age.InvalidFile:
            assert fields["expect"].endswith("failure"), path.name
        else:
            assert fields["expect"] == ("no match" if found is None else "success"), path.name
            assert found is None or hashlib.sha256(found).hexdigest() == fields["payload"], path.name
        checked += 1
    print(f"{checked} vectors")
    assert checked


def test_any_changed_byte_is_corruption_and_not_a_wrong_key(store, rng):
    store.create("file", b"data")
    path = Path(store.name, "file")
    intact = path.read_bytes()
    for at, byte in enumerate(intact):
        for changed in (intact[:at], intact[:at] + bytes([byte ^ 1 << rng.randrange(8)]) + intact[at + 1 :]):
            path.write_bytes(changed)
            with pytest.raises(Corrupt, match="store/file is corrupt"):
                read_all(store, "file")


def test_moved_chunks_and_renamed_files_are_detected(store):
    store.create("file", bytes(3 * CHUNK_BYTES))
    path = Path(store.name, "file")
    shutil.copy(path, path.with_name("other"))
    with pytest.raises(Corrupt, match="contents of another file"):
        store.read("other", 0, 1)
    with path.open("rb") as file:
        header, first, second, third = map(file.read, [HEADER_BYTES, *3 * [ENCRYPTED_CHUNK_BYTES]])
    for payload in (first + second, second + first + third, first + second + third + b"x"):
        path.write_bytes(header + payload)
        with pytest.raises(Corrupt, match="changed or truncated"):
            read_all(store, "file")
        with pytest.raises(Corrupt, match="changed or truncated"):
            store.read("file", CHUNK_BYTES, 2 * CHUNK_BYTES)
    assert store.stat("file").size == -1


def test_a_blob_can_be_uploaded_again_while_it_is_read(bucket, key_file, monkeypatch, rng):
    store, data = open_store(bucket), rng.randbytes(4 * CHUNK_BYTES)

    def upload():
        with store.open_temporary_file(path := store.create_temporary_file()) as file:
            file.write(data)
        with path.open("rb") as file:
            assert data[:20] not in file.read()
        with monkeypatch.context() as patch:
            patch.setattr(bucket_module, "PART_BYTES", 8 << 20)
            store.move_in(path, "blobs/1")

    monkeypatch.setattr(bucket_module, "PART_BYTES", 100_000)
    upload()
    stream = store.stream("blobs/1")
    start = next(stream)
    assert store.read("blobs/1", 0, 9) == data[:9]
    upload()
    assert start + b"".join(stream) == store.read("blobs/1", 0, len(data)) == data


def test_losing_the_race_for_an_empty_location_leaves_a_plain_backup_unmarked(store):
    plain, name = DirectoryStore(Path(store.name)), "BACKUP-999999999998.json"
    plain.create(name, encode_checksummed({"format": 1}))
    with pytest.raises(Exists):
        store.create(name, b"")
    assert plain.names() == [name]


def test_a_running_job_keeps_its_key_for_new_databases(store, key_file):
    key_file.unlink()
    create_key_file(key_file)
    assert get_key(open_subdirectory(store, "databases/new")).id == store.key.id


def test_errors_about_key_files_do_not_quote_the_key(key_file):
    key = key_file.read_text().split()[-1]
    mistyped = key[:-9] + ("Q" if key[-9] != "Q" else "P") + key[-8:]
    for text, location, message in (
        ("", key_file, "exactly one key"),
        (f"{key}\n{key}", key_file, "exactly one key"),
        (mistyped, key_file, "mistyped"),
        (key[:-1], key_file, "mistyped"),
        (key, key, "instead of a key file"),
        (key, key_file.parent, "regular file"),
        (key, key_file.with_name("missing"), "No such file"),
    ):
        key_file.write_text(text)
        with pytest.raises(InvalidKeyFile, match=message) as caught:
            read_key_file(location)
        assert key[20:40] not in str(caught.value).upper()
