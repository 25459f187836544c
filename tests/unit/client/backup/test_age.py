"""The age format's rules for headers and chunks, which its published test vectors check only on request."""

import pytest
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from raftstorage.client.backup import age
from raftstorage.client.backup.age import CHUNK_BYTES, TAG_BYTES, Header, Identity, InvalidFile, Stanza

KEY = bytes(32)


@pytest.mark.parametrize(("size", "lines"), [(0, [0]), (47, [63]), (48, [64, 0]), (49, [64, 2])])
def test_a_stanza_ends_with_a_line_that_is_not_full(size, lines):
    stanza = Stanza([b"type", b"argument"], bytes(size))
    assert stanza.encode() == b"-> type argument\n" + b"".join(b"A" * each + b"\n" for each in lines)
    header = Header.create([stanza], bytes(16), bytes(16))
    assert Header.parse(header.encode()) == header


@pytest.mark.parametrize(
    "change",
    [
        lambda kind, share, body: ([kind], body),
        lambda kind, share, body: ([kind, share, share], body),
        lambda kind, share, body: ([kind, share], body + b"\0"),
        lambda kind, share, body: ([kind, b"A" * len(share)], body),
        lambda kind, share, body: ([kind, share + b"="], body),
    ],
    ids=["no share", "two shares", "long body", "share of low order", "padded share"],
)
def test_an_unknown_stanza_is_skipped_and_a_malformed_one_is_refused(change):
    identity = Identity(KEY)
    file_key, stanza = identity.create_file_key()
    assert identity.unwrap_file_key(Header.create([Stanza([b"other"], b""), stanza], file_key, b"")) == file_key
    with pytest.raises(InvalidFile):
        identity.unwrap_file_key(Header.create([Stanza(*change(*stanza.arguments, stanza.body))], file_key, b""))


@pytest.mark.parametrize(("size", "chunks"), [(0, 1), (1, 1), (CHUNK_BYTES, 1), (CHUNK_BYTES + 1, 2)])
def test_only_the_first_chunk_may_be_empty(size, chunks):
    encryptor = age.Encryptor(KEY)
    assert len(b"".join([*encryptor.update(bytes(size)), encryptor.finalize()])) == size + chunks * TAG_BYTES
    assert age.plaintext_size(size + chunks * TAG_BYTES) == size
    for impossible in (-1, 0, 1, TAG_BYTES - 1, CHUNK_BYTES + TAG_BYTES + 1, CHUNK_BYTES + 2 * TAG_BYTES):
        assert age.plaintext_size(impossible) == -1
    decryptor = age.Decryptor(KEY, first_chunk=1)
    assert not list(decryptor.update(age.Encryptor(KEY, first_chunk=1).finalize()))
    with pytest.raises(InvalidFile, match="empty chunk"):
        decryptor.finalize()


def test_a_chunk_has_the_nonce_of_the_specification():
    encryptor, cipher = age.Encryptor(KEY), ChaCha20Poly1305(KEY)
    first, last = *encryptor.update(bytes(CHUNK_BYTES + 1)), encryptor.finalize()
    assert cipher.decrypt(bytes(12), first, None) == bytes(CHUNK_BYTES)
    assert cipher.decrypt(bytes(10) + b"\1\1", last, None) == bytes(1)
