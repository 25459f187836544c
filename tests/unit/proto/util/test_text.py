"""Parsing of sizes, durations and percentages."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from typing import Any

import pytest
from raftstorage.proto.util.text import format_count, parse_duration, parse_percent, parse_size, quote_argument


@pytest.mark.parametrize(
    ("read", "text", "expected"),
    [
        (parse_size, "5000000", 5_000_000),
        (parse_size, "1_000", 1000),
        (parse_size, "20MB", 20 << 20),
        (parse_size, "10Gi", 10 << 30),
        (parse_size, "1.5Ki", 1536),
        (parse_size, "20 mb", 20 << 20),
        (parse_size, "128M", 128 << 20),
        (parse_size, "64MiB", 64 << 20),
        (parse_size, "1.5G", 3 << 29),
        (parse_size, " 7k ", 7 << 10),
        (parse_size, "2TB", 2 << 40),
        (parse_size, "12B", 12),
        (parse_duration, "30", 30.0),
        (parse_duration, "2.5", 2.5),
        (parse_duration, "1e1", 10.0),
        (parse_duration, "30s", 30.0),
        (parse_duration, "500ms", 0.5),
        (parse_duration, "5 minutes", 300.0),
        (parse_duration, "1h30m", 5400.0),
        (parse_duration, "2 Days", 172_800.0),
        (parse_percent, "10", 10),
        (parse_percent, "10%", 10),
        (parse_percent, "5 %", 5),
    ],
)
def test_spellings(read: Callable[[str], Any], text: str, expected: float) -> None:
    assert read(text) == expected


def test_a_bare_number_uses_the_default_unit() -> None:
    assert parse_duration("7", "d") == parse_duration("7d") == parse_duration("7d", "d") == 604_800.0
    assert parse_duration("36h 30min", "d") == 131_400.0
    with pytest.raises(ValueError, match=r"not a number of days: '6m'; you can also give a unit: 12h, 7d, 2w"):
        parse_duration("6m", "d")  # could mean months


@pytest.mark.parametrize(
    ("read", "text", "message"),
    [
        *((parse_size, text, "number of bytes: .* write") for text in (
            "", "MB", "10%", "-1", "-1MB", "1,5GB", "1.5", "12i", "12ib", "5PB", "inf", "nan", "1 2", "12 apples",
        )),
        *((parse_duration, text, "number of seconds: .* unit") for text in (
            "", "-1", "-5m", "soon", "inf", "nan", "1e999", "30x", "30s 5", "5,5s", "m", "1h-5m", "9" * 400 + "s",
        )),
        *((parse_percent, text, "percent: .* write") for text in ("", "%", "-1", "ten", "0.5", "10%%")),
    ],
)  # fmt: skip
def test_invalid_input_is_rejected_with_examples(read: Callable[[str], Any], text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        read(text)


def test_format_count_uses_the_singular_only_for_one():
    assert [format_count(count, "blob") for count in (0, 1, 2000)] == ["0 blobs", "1 blob", "2,000 blobs"]
    assert [format_count(count, "entry", "entries") for count in (1, 2)] == ["1 entry", "2 entries"]


@pytest.mark.integration
@pytest.mark.parametrize("text", ["a:1,b:2/shop", "[::1]:1", "a:1;echo $(id) 'b'", "", "é\x1b[2J\n'"])
def test_a_shell_reads_a_quoted_argument_as_one_word(text: str) -> None:
    quoted = quote_argument(text)
    assert quoted.isprintable()
    assert subprocess.check_output(["bash", "-c", f"printf '<%s>' {quoted}"]).decode() == f"<{text}>"
