"""Tokenizers that split a text into the words that a text index stores.

Stored indexes depend on the exact output of their tokenizer, so a released tokenizer must never change. Add a new
one instead, together with a tree class that selects it: see `index_trees`.
"""

from __future__ import annotations

import math
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable
from functools import lru_cache

Tokenizer = Callable[[str], list[str]]

_ASCII_WORD = re.compile(r"[a-z0-9_]+")
#: Longer words are truncated: nobody searches for them, and they are slow for an index to compare.
MAX_WORD_CHARACTERS = 64

#: A word that occurs once in a text of about this many words gets half of the maximum weight.
REFERENCE_TEXT_WORDS = 8

_V1_CJK = r"\u3040-\u30ff\u3400-\u9fff\uf900-\ufaff"
_V1_WORD = re.compile(rf"[{_V1_CJK}]|(?:(?![{_V1_CJK}])[\w\u0900-\u0963\u0966-\u109f\u1780-\u17d3])+")

#: Scripts that are written without spaces. Each character, with its marks, is indexed as one word, and a query of
#: several characters is a phrase.
_UNSPACED = (
    r"\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff"  # Thai and Lao, Myanmar, Khmer
    r"\u1950-\u19df\u1a20-\u1aaf\u1b00-\u1b7f\ua980-\ua9ff\uaa60-\uaadf"  # Tai scripts, Balinese, Javanese
    r"\u3005-\u3007\u3040-\u312f\u31f0-\u31ff\ua000-\ua48f"  # kana, Bopomofo, Yi
    r"\u3400-\u9fff\uf900-\ufaff\U00020000-\U0003ffff"  # Han
)
#: Matches a word in folded text, where every character other than a space or \w is a combining mark.
_WORD = re.compile(rf"[{_UNSPACED}][^\w ]*|[^ {_UNSPACED}]+")
#: Canonical combining classes of marks that distinguish words and are therefore not removed as accents: kana
#: voicing marks, viramas, and the vowel and tone marks of Telugu, Thai, Lao and Tibetan.
_SIGNIFICANT_MARK_CLASSES = frozenset({8, 9, 84, 91, 103, 107, 118, 122, 129, 130, 132})
#: Unicode does not decompose letters with a stroke, bar or hook, but their names contain the base letter.
_MODIFIED_LATIN_LETTER = re.compile(r"LATIN SMALL LETTER (?:DOTLESS |BARRED )?([A-Z])(?: WITH .+| BAR)?")
_REPLACEMENTS = {
    "æ": "ae", "œ": "oe", "ð": "d", "þ": "th", "ŋ": "n", "ə": "e", "ŀ": "l",
    # These are letters of their own in the Cyrillic alphabets, although Unicode decomposes them.
    "й": "й", "ї": "ї", "ў": "ў",
    # Apostrophes that Unicode classifies as letters separate words, as the ASCII apostrophe does.
    **dict.fromkeys("\u02b9\u02bb\u02bc\u02be\u02bf", " "),
    # Invisible or decorative within a word: soft hyphen, joiners, Arabic tatweel, variation selectors.
    **dict.fromkeys("\u00ad\u034f\u200d\u2060\u0640", ""),
    **dict.fromkeys(map(chr, (*range(0xFE00, 0xFE10), *range(0xE0100, 0xE01F0))), ""),
}  # fmt: skip


def words(text: str) -> list[str]:
    """Split a text into lowercase words without accents. This is the current tokenizer, version 2."""
    if text.isascii():
        found = _ASCII_WORD.findall(text.lower())
    else:
        folded = "".join(map(_fold_character, unicodedata.normalize("NFC", text)))
        found = _WORD.findall(unicodedata.normalize("NFC", folded))
    return [word[:MAX_WORD_CHARACTERS] for word in found]


@lru_cache(1 << 14)
def _fold_character(character: str) -> str:
    """Return the indexed form of a character: empty for an accent, and a space for a word separator."""
    if (replacement := _REPLACEMENTS.get(character.lower())) is not None:
        return replacement
    category = unicodedata.category(character)
    if (decomposed := unicodedata.normalize("NFKD", character)) != character:
        folded = "".join(map(_fold_character, decomposed))
        # Symbols such as the trademark sign decompose into letters, which must not join the preceding word.
        return f" {folded} " if category.startswith("S") else folded
    if category == "Me":  # An enclosing mark, such as the keycap of an emoji digit, is decoration.
        return ""
    if category.startswith("M"):
        mark_class = unicodedata.combining(character)
        return character if mark_class == 0 or mark_class in _SIGNIFICANT_MARK_CLASSES else ""
    if (lowercase := character.casefold()) != character:
        return "".join(map(_fold_character, lowercase))
    if modified := _MODIFIED_LATIN_LETTER.fullmatch(unicodedata.name(character, "")):
        return modified[1].lower()
    return character if character.isalnum() or character == "_" else " "


def words_v1(text: str) -> list[str]:
    """Tokenizer version 1. It removes every combining mark, and splits only Chinese and Japanese by character."""
    if text.isascii():
        return words(text)
    plain = "".join(c for c in unicodedata.normalize("NFKD", text) if not unicodedata.combining(c))
    return [word[:MAX_WORD_CHARACTERS] for word in _V1_WORD.findall(plain.casefold())]


def word_weights(texts: Iterable[str], tokenize: Tokenizer = words) -> dict[str, int]:
    """Return the weight of each word in an object's texts, from 1 to 255.

    The weight rises with the word's frequency and falls with the length of the text, so a word in a title counts
    for more than a word in a long description.
    """
    found: dict[str, float] = {}
    for text in texts:
        all_ = tokenize(text)
        length = 2 ** len(all_).bit_length()  # rounded, so that adding a word rarely changes the other weights
        for word, times in Counter(all_).items():
            found[word] = found.get(word, 0) + times * math.sqrt(REFERENCE_TEXT_WORDS / length)
    return {word: max(1, round(255 * weight / (weight + 1))) for word, weight in found.items()}
