"""The collation of `nocase` indexes: equality ignores case, and accented letters sort with their base letters.

Indexes store the output of `collation_key`, so it must never change, and must be the same under every Python
version and locale. Unicode's stability policies fix the case folding, decomposition and combining class of a
character once it is assigned. Python's tables are therefore applied only to characters of Unicode 14.0, the
version in Python 3.11. Any other code point is compared as it is, even by a Python that knows its case.
"""

from __future__ import annotations

import re
import unicodedata

#: Ranges of code points that are all assigned in Unicode 14.0. They include every character of that version that
#: has a case folding, a canonical decomposition or a combining class.
_FOLDED_RANGES = """
41-376 37E-37F 385-38A 38C 38E-3A1 3A3-52E 531-556 587 591-5C7 610-6ED 711-74A 7EB-7F3 7FD-82D 859-85B 898-95F
9BC 9CB-9CD 9DC-9DD 9DF 9FE A33 A36 A3C A4D A59-A5B A5E ABC ACD B3C B48 B4B-B4D B5C-B5D B94 BCA-BCD C3C C48
C4D C55-C56 CBC-CC0 CC7-CC8 CCA-CCD D3B-D3C D4A-D4D DCA DDA-DDE E38-E3A E48-E4B EB8-EBA EC8-ECB F18-F43
F4D-F69 F71-F93 F9D-FB9 FC6 1026-10C5 10C7 10CD 135D-135F 13F8-13FD 1714-1715 1734 17D2-17DD 18A9 1939-193B
1A17-1A18 1A60-1A7C 1A7F 1AB0-1ACE 1B06-1B44 1B6B-1B73 1BAA-1BF3 1C37 1C80-1C88 1C90-1CBA 1CBD-1CBF 1CD0-1CF9
1DC0-1F15 1F18-1F1D 1F20-1F45 1F48-1F4D 1F50-1F57 1F59 1F5B 1F5D 1F5F-1F7D 1F80-1FB4 1FB6-1FC4 1FC6-1FD3
1FD6-1FDB 1FDD-1FEF 1FF2-1FF4 1FF6-1FFD 2000-2001 20D0-20F0 2126-2183 219A-232A 24B6-24CF 2ADC 2C00-2CF2 2D7F
2DE0-2DFF 302A-302F 304C-3094 3099-30FE A640-A6F1 A722-A7C9 A7D0 A7D6-A7D8 A7F5-A82C A8C4 A8E0-A953 A9B3-A9C0
AAB0-AAC1 AAF6 AB70-ABED AC00-D7A3 F900-FA6D FA70-FAD9 FB00-FB06 FB13-FB17 FB1D-FB36 FB38-FB3C FB3E FB40-FB41
FB43-FB44 FB46-FB4E FE20-FE2F FF21-FF3A 101FD 102E0 10376-1037A 10400-10427 104B0-104D3 10570-1057A
1057C-1058A 1058C-10592 10594-10595 10A0D-10A0F 10A38-10A3A 10A3F 10AE5-10AE6 10C80-10CB2 10D24-10D27
10EAB-10EAC 10F46-10F50 10F82-10F85 11046 11070 1107F-110BA 11100-11134 11173 111C0-111CA 11235-11236
112E9-112EA 1133B-1133C 1134B-1134D 11366-1136C 11370-11374 11442-11446 1145E 114BB-114C3 115BA-115C0 1163F
116B6-116B7 1172B 11839-1183A 118A0-118BF 11938 1193D-11943 119E0 11A34-11A47 11A99 11C3F 11D42-11D45 11D97
16AF0-16AF4 16B30-16B36 16E40-16E5F 16FF0-16FF1 1BC9E 1D15E-1D1C0 1D242-1D244 1E000-1E006 1E008-1E018
1E01B-1E021 1E023-1E024 1E026-1E02A 1E130-1E136 1E2AE 1E2EC-1E2EF 1E8D0-1E8D6 1E900-1E94A 2F800-2FA1D
"""
_FOLDED_RUN = re.compile(
    "["
    + re.sub(r"\w+", lambda code: rf"\U{code[0]:0>8}", _FOLDED_RANGES).replace(" ", "").replace("\n", "")
    + "]+"
)
#: Removes the combining accents, and replaces the Latin letters that Unicode does not decompose.
_BASE_LETTERS = str.maketrans(
    {
        **dict.fromkeys(map(chr, range(0x300, 0x370)), ""),
        "æ": "ae", "ð": "d", "ø": "o", "þ": "th", "đ": "d", "ħ": "h", "\u0131": "i", "ŀ": "l", "ł": "l", "ŋ": "n",
        "œ": "oe", "ŧ": "t", "ə": "e",
    }
)  # fmt: skip
#: Separates the base letters from the accented spelling. It sorts before every other character.
_SEPARATOR = "\0"


def collation_key(text: str) -> str:
    """Return what a `nocase` index stores: the base letters, then the accented spelling if it differs."""
    if text.isascii():
        return text.lower()
    folded = _fold_case(text)
    base = _remove_accents(folded)
    return base if base == folded else f"{base}{_SEPARATOR}{folded}"


def base_letters(text: str) -> str:
    """Return the start of the collation key, which has neither case nor accents."""
    return _remove_accents(_fold_case(text))


def readable_text(key: str) -> str:
    """Return the lowercase text that a collation key stands for, for messages."""
    return unicodedata.normalize("NFC", key.rpartition(_SEPARATOR)[2])


def _fold_case(text: str) -> str:
    """Return the form that Unicode's canonical caseless matching compares."""
    return _FOLDED_RUN.sub(
        lambda run: unicodedata.normalize("NFD", unicodedata.normalize("NFD", run[0]).casefold()), text
    )


def _remove_accents(folded: str) -> str:
    # The Cyrillic short i is a letter of its own, although Unicode decomposes it.
    return folded.replace("\u0438\u0306", "\u0439").translate(_BASE_LETTERS)
