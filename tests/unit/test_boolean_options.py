"""Every boolean option understands the same strings, by every path, and refuses all other strings."""

import inspect
import json
from contextlib import closing
from dataclasses import fields
from io import StringIO
from pathlib import Path

import pytest
import ZConfig
import ZODB.config
from raftstorage import client
from raftstorage.client import AsyncDatabase, ClientStorage
from raftstorage.client.config.uri import resolve_cluster, resolve_embedded
from raftstorage.client.options import STORAGE_OPTIONS
from raftstorage.node.options import NodeOptions
from raftstorage.proto.settings.node_command import node_command
from raftstorage.proto.settings.node_flags import FLAGS
from raftstorage.proto.settings.node_settings import apply_settings, variable_name
from raftstorage.proto.util.text import parse_boolean

WORDS = {"yes": True, "No": False}
REFUSED = "not a valid boolean value: 'maybe'"


@pytest.mark.parametrize(("text", "value"), [("yes true on 1 t TRUE", True), ("no false off 0 f Off", False)])
def test_the_spellings(text, value):
    assert {parse_boolean(word) for word in text.split()} == {value}


@pytest.mark.parametrize("text", ["", "2", "none", "yes no"])
def test_other_text_is_refused(text):
    with pytest.raises(ValueError, match="write yes or no"):
        parse_boolean(text)


# ---- client options ----------------------------------------------------------------------------------------

CLIENT_BOOLEANS = [name for name, option in STORAGE_OPTIONS.items() if option.parse is parse_boolean]


def open_section(name, word):
    text = f"%import raftstorage.client\n<raftstorage>\ndirectory d\nblob-dir b\n{name.replace('_', '-')} {word}"
    config, _ = ZConfig.loadConfigFile(ZODB.config.getStorageSchema(), StringIO(f"{text}\n</raftstorage>"))
    return config.storage.open()


CLIENT_PATHS = {
    "constructor": lambda name, word: ClientStorage("embedded:d", **{name: word}),
    "open": lambda name, word: client.open("embedded:d", **{name: word}),
    "open with a URI": lambda name, word: client.open(f"raftstorage+embedded://d?{name}={word}"),
    "cluster URI": lambda name, word: resolve_cluster(f"raftstorage://127.0.0.1:1?{name}={word}")[0](),
    "embedded URI": lambda name, word: resolve_embedded(f"raftstorage+embedded://d?{name}={word}")[0](),
    "ZConfig": open_section,
}


class ArgumentsError(Exception):
    """Ends the constructor of `ClientStorage`, and has the values that its body received."""


@pytest.mark.parametrize("path", CLIENT_PATHS)
@pytest.mark.parametrize("name", CLIENT_BOOLEANS)
def test_a_storage_option(name, path, monkeypatch):
    def stop():  # a mock for the constructor's first call, so that no case opens a database
        raise ArgumentsError(inspect.currentframe().f_back.f_locals)

    monkeypatch.setattr("raftstorage.client.storage.storage.refuse_blob_storage_wrapper", stop)
    for word, value in WORDS.items():
        with pytest.raises(ArgumentsError) as stopped:
            CLIENT_PATHS[path](name, word)
        assert stopped.value.args[0][name] is value
    with pytest.raises((ValueError, ZConfig.ConfigurationError), match=REFUSED):
        CLIENT_PATHS[path](name, "maybe")


def test_strict(monkeypatch):
    for word, value in WORDS.items():
        with client.open("memory:", strict=word, read_only="no") as db:
            assert db.strict is value
            assert AsyncDatabase(db, strict=word)._strict is value
        monkeypatch.setenv("RAFTSTORAGE_STRICT", word)
        with client.open("memory:") as db:
            assert db.strict is value
    for options in ({"strict": "maybe"}, {"pack_gc": "maybe"}):
        with pytest.raises(ValueError, match=REFUSED):
            client.open("memory:", **options)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("options", "pack"),
    [
        ({"pack_gc": "no"}, lambda db: db.pack()),
        ({}, lambda db: db.pack(collect="no")),
        ({}, lambda db: db.storage.pack(gc="no")),
    ],
)
def test_a_pack_keeps_garbage_if_the_option_is_the_string_no(options, pack, tmp_path):
    with closing(client.open(f"embedded:{tmp_path}", **options)) as db:
        db.run(lambda connection: connection.root().update(garbage=type(connection.root())()))
        oid = db.run(lambda connection: connection.root().pop("garbage")._p_oid)
        pack(db)
        assert db.storage.load(oid)
        db.pack(collect="yes")
        with pytest.raises(KeyError):
            db.storage.load(oid)


# ---- node options ------------------------------------------------------------------------------------------

NODE_BOOLEANS = [name for name, flag in FLAGS.items() if isinstance(flag.default, bool) and name != "check"]
#: The other options without which a boolean cannot be on.
REQUIREMENTS = {
    "learner": {"join": ["b:1"]},
    "rejoin": {"join": ["b:1"]},
    "metrics_tls": {"tls": Path("tls"), "metrics": "a:2"},
}


@pytest.mark.parametrize("path", ["TOML", "variable"])
@pytest.mark.parametrize("name", NODE_BOOLEANS)
def test_a_node_setting(name, path, tmp_path):
    flag, command = FLAGS[name].name, node_command()

    def parse(word):
        (tmp_path / "node.toml").write_text(f"{flag[2:]} = {json.dumps(word)}" if path == "TOML" else "")
        variables = {variable_name(flag): word} if path == "variable" else {}
        arguments = apply_settings(["--dir=d", f"--config={tmp_path}/node.toml"], variables)
        return getattr(command.main(arguments, standalone_mode=False), name)

    for word, value in WORDS.items():
        assert parse(word) is (not value if flag.startswith("--no-") else value)
    with pytest.raises(ValueError, match=REFUSED):
        parse("maybe")


@pytest.mark.parametrize("name", [each.name for each in fields(NodeOptions) if each.type == "bool"])
def test_an_argument_of_node_options(name):
    def build(word):
        return NodeOptions(0, Path("d"), listen="a:1", **REQUIREMENTS.get(name, {}), **{name: word})

    for word, value in WORDS.items():
        assert getattr(build(word), name) is value
    with pytest.raises(ValueError, match=f"{name}: {REFUSED}"):
        build("maybe")
