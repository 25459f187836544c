"""Each kind of text file that people write reads the same in every Unicode encoding, or names the remedy."""

import pytest
from raftstorage.proto.auth import TokenError, new_token, read_tokens
from raftstorage.proto.settings.backup_key import BackupKey, format_key, load_key
from raftstorage.proto.transport.tls import TlsError, TlsFiles, _read_token
from raftstorage.proto.util.encoding import decode_text

from tests.support.certificates import Authority
from tests.support.commands import run_command

ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"]
KEY, TOKEN = BackupKey(bytes(32)), new_token("shop", ["writer"])[1]
FILES = {
    "client token": (_read_token, "an-example-token\n", "an-example-token"),
    "tokens of a node": (read_tokens, f"{TOKEN.line}\n", (TOKEN,)),
    "backup key": (lambda path: load_key(path).identity, format_key(KEY), KEY.identity),
}


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("kind", FILES)
def test_a_file_from_windows_reads_like_a_clean_one(tmp_path, kind, encoding):
    read, text, expected = FILES[kind]
    (path := tmp_path / "file").write_text(text, encoding, newline="\r\n")
    assert read(path) == expected


def test_a_legacy_encoding_is_refused_with_the_invalid_byte(tmp_path):
    (path := tmp_path / "tokens").write_text(f"{TOKEN.line}\n# Büro\n", "cp1252")
    with pytest.raises(TokenError, match=r"0xfc.*UTF-8"):
        read_tokens(path)


@pytest.mark.integration
@pytest.mark.parametrize("encoding", ENCODINGS)
def test_a_token_is_appended_in_the_encoding_of_the_file(tmp_path, encoding):
    (path := tmp_path / "tokens").write_text(TOKEN.line, encoding)
    done = run_command("certs", "token", "blog", "--role", "reader", "--file", str(path), timeout=60)
    assert done.returncode == 0
    assert [each.name for each in read_tokens(path)] == ["shop", "blog"]


@pytest.mark.parametrize(
    ("actual", "stated"),
    [("cp1252", "cp1252"), ("utf-16-le", "utf-16-le"), ("utf-8-sig", "cp1252"), ("utf-16", "cp1252")],
)
def test_a_stated_encoding_applies_unless_the_file_has_a_byte_order_mark(actual, stated):
    assert decode_text("€ für Müller".encode(actual), stated) == "€ für Müller"


@pytest.mark.parametrize("name", ["ca.crt", "tls.crt", "tls.key"])
def test_a_pem_file_in_utf_16_is_named(tmp_path, name):
    path = Authority().issue(tmp_path, "writer") / name
    path.write_text(path.read_text(), "utf-16")
    with pytest.raises(TlsError, match=f"{name} is in UTF-16"):
        TlsFiles.from_directory(tmp_path).read()
