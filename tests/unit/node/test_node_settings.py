"""Node options from a TOML file and from environment variables."""

from __future__ import annotations

from pathlib import Path

import pytest
from raftstorage.client.cluster.embedded.node import embedded_directory
from raftstorage.node.main import build_options
from raftstorage.node.options import NodeOptions
from raftstorage.proto.settings.node_command import node_command
from raftstorage.proto.settings.node_settings import SettingsError, apply_settings

CONFIG = """# Zürich
id = 1
dir = "data"
member = ["1=a:7441", "2=b:7441"]
rejoin = true
tick-ms = 20
Max_Record_Bytes = "1M"
"""


def parse(directory: Path, content: bytes, *flags: str, **variables: str) -> NodeOptions:
    path = directory / "node.toml"
    path.write_bytes(content)
    command = node_command()
    environ = {f"RAFTSTORAGE_NODE_{name}": value for name, value in variables.items()}
    argv = apply_settings(["--config", str(path), *flags], environ)
    return build_options(command.main(argv, standalone_mode=False))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_a_file_is_read_in_any_unicode_encoding(tmp_path: Path, encoding: str, newline: str) -> None:
    assert parse(tmp_path, CONFIG.replace("\n", newline).encode(encoding)) == NodeOptions(
        1, tmp_path / "data", {1: "a:7441", 2: "b:7441"}, rejoin=True, tick_ms=20, max_record_bytes=1 << 20
    )


def test_a_flag_overrides_a_variable_which_overrides_the_file(tmp_path: Path) -> None:
    options = parse(tmp_path, CONFIG.encode(), TICK_MS="30", REJOIN="false", MEMBER="1=c:1,3=d:1", ID="")
    assert (options.tick_ms, options.rejoin, options.members) == (30, False, {1: "c:1", 3: "d:1"})
    options = parse(tmp_path, CONFIG.encode(), "--tick-ms=40", "--member", "1=e:1", TICK_MS="30")
    assert (options.tick_ms, options.members) == (40, {1: "e:1"})


def test_unknown_variables_cause_a_warning_unless_kubernetes_sets_them(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    parse(tmp_path, CONFIG.encode(), PORT="tcp://a:1", PORT_1_TCP_ADDR="a", METRICS_SERVICE_HOST="a", TICK="1")
    assert capsys.readouterr().err == "raftstorage node: ignoring the unknown variable RAFTSTORAGE_NODE_TICK\n"


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (b"lisen = 'a:1'", "line 8: lisen: unknown option; did you mean listen"),
        (b"[server]", "line 8: server: the file has no sections"),
        (b"TICK_MS = 5", "line 8: TICK_MS: this option is already set"),
        (b"lease-ms = 1.5", "line 8: lease-ms: expected a whole number"),
        (b"learner = 'maybe'", "line 8: learner: not a valid boolean"),
        (b"zone =\xc2\xa0'a'", "line 8.*non-breaking spaces"),
        (b"zone = a", "not valid TOML.*line 8"),
        (b"zone = '\xfc'", "0xfc"),
    ],
)
def test_an_error_names_the_line_and_the_cause(tmp_path: Path, line: bytes, message: str) -> None:
    with pytest.raises(SettingsError, match=message):
        parse(tmp_path, CONFIG.encode() + line + b"\n")


def test_a_way_to_find_the_cluster_overrides_the_other_ways(tmp_path: Path) -> None:
    content = CONFIG.encode() + b'listen = "0.0.0.0:7441"'
    for options in (parse(tmp_path, content, "--join", "b:7441"), parse(tmp_path, content, JOIN="b:7441")):
        assert (options.members, options.join, options.rejoin) == ({}, ("b:7441",), True)
        assert options.advertised == "a:7441"
    assert not parse(tmp_path, content, "--standby").rejoin
    assert parse(tmp_path, content, STANDBY="false").members
    assert not parse(tmp_path, content, "--member=1=c:1", JOIN="b:1", LEARNER="true").learner


def test_a_tilde_is_expanded_unless_the_literal_path_exists(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)

    def directories():
        found = [
            parse(tmp_path, CONFIG.replace('"data"', '"~/data"').encode()),
            parse(tmp_path, CONFIG.encode(), DIR="~/data"),
            parse(tmp_path, CONFIG.encode(), "--dir", "~/data"),
        ]
        return {embedded_directory("embedded:~/data"), *(each.directory.absolute() for each in found)}

    assert directories() == {tmp_path / "home/data"}
    (tmp_path / "~/data").mkdir(parents=True)
    assert directories() == {tmp_path / "~/data"}


@pytest.mark.parametrize("path", ['"/srv/data"', "'data'", "$HOME/data", "srv/${USER}/data", "~no-such-user/data"])
def test_shell_syntax_is_refused_unless_the_literal_path_exists(tmp_path: Path, monkeypatch, path: str) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SettingsError, match="RAFTSTORAGE_NODE_DIR: cannot use the path"):
        parse(tmp_path, CONFIG.encode(), DIR=path)
    with pytest.raises(SettingsError, match="--dir: cannot use the path"):
        parse(tmp_path, CONFIG.encode(), f"--dir={path}")
    Path(path).mkdir(parents=True)
    assert parse(tmp_path, CONFIG.encode(), DIR=path).directory == Path(path)


@pytest.mark.parametrize(
    ("key", "value", "expected"),
    [
        ("blob-store", "blobs", "{}/etc/blobs"),
        ("blob-store", "older", "{}/older"),
        ("blob-store", "s3://bucket/blobs", "s3://bucket/blobs"),
        ("follow", "backup:copy", "backup:{}/etc/copy"),
        ("follow", "./copy", "backup:{}/etc/copy"),
        ("follow", "backup:7441/shop", "backup:7441/shop"),
        ("follow", "raftstorage://a:1", "raftstorage://a:1"),
    ],
)
def test_a_location_is_relative_to_the_file(tmp_path: Path, monkeypatch, key, value, expected) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("etc", "older"):
        Path(name).mkdir()
    Path("etc/node.toml").write_text(f'{key} = "{value}"')
    assert apply_settings(["--config=etc/node.toml"], {}) == [f"--{key}={expected.format(tmp_path)}"]
