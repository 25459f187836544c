"""Parser for the query language of `Collection.search`.

    query    = group ("or" group)*
    group    = operands (["and"] operands | ["and"] "not" operands)*
    operands = ["-"] "(" query ")" | term+
    term     = ["-"] (word | '"' words '"'), where a final "*" makes the last word a prefix

Every group needs an operand that is not negated. The input usually comes from a search box, so text that does not
follow this grammar is read as a plain list of terms instead of raising an error.
"""

from __future__ import annotations

import re
from collections import deque
from typing import Literal, NamedTuple

from raftstorage.client.collections.text.tokenizer import words

#: Longer queries are truncated.
MAX_QUERY_CHARACTERS = 1000

#: Phones and word processors replace straight quotes with these characters.
_TYPOGRAPHIC_QUOTES = re.compile("[\u201c-\u201f\u00ab\u00bb\uff02\u300c-\u300f]")
_TOKEN = re.compile(r'-?\(|\)|-?"[^"]*"|[^()\s"]+')
_EXCLUDED_GROUP = re.compile(r"(?<!\S)-\([^)]*\)?")
_OPENING = ("(", "-(")
_END = ""
_NOT_TERMS = ("and", "or", "not", ")", *_OPENING, _END)


class Term(NamedTuple):
    """Text to search for, not yet tokenized. If it consists of several words, they must occur as a phrase."""

    text: str
    is_prefix: bool = False


class Operation(NamedTuple):
    """A boolean operator and its operands. "not" has exactly one operand."""

    operator: Literal["and", "or", "not"]
    operands: tuple[Expression, ...]


Expression = Term | Operation


class _InvalidQuery(Exception):
    """The query does not follow the grammar."""


def parse_query(text: str) -> Expression | None:
    """Parse a search query. Returns None if it contains no word to search for."""
    text = text[:MAX_QUERY_CHARACTERS]
    if '"' not in text:  # Next to straight quotes, typographic quotes are just punctuation, as in a pasted title.
        text = _TYPOGRAPHIC_QUOTES.sub('"', text)
    try:
        return _Parser(text).parse_query(closing=_END)
    except (_InvalidQuery, RecursionError):
        tokens = dict.fromkeys(_TOKEN.findall(_EXCLUDED_GROUP.sub(" ", text)))
        return _combine("and", [_parse_term(token) for token in tokens if not token.startswith("-")])


class _Parser:
    """Recursive descent parser. Its methods return None for input that consists of punctuation only."""

    def __init__(self, text: str) -> None:
        self._tokens = deque([*_TOKEN.findall(text), _END])

    def _peek(self) -> str:
        token: str = self._tokens[0]
        return token.lower()

    def _accept(self, token: str) -> bool:
        if self._peek() != token:
            return False
        self._tokens.popleft()
        return True

    def parse_query(self, closing: str) -> Expression | None:
        groups = [self._parse_group()]
        while self._accept("or"):
            groups.append(self._parse_group())
        if not self._accept(closing):
            raise _InvalidQuery
        return _combine("or", groups)

    def _parse_group(self) -> Expression | None:
        operands = self._parse_operands()
        while self._peek() not in ("or", ")", _END):
            self._accept("and")
            if self._accept("not"):
                operands.append(_negate(_combine("and", self._parse_operands())))
            else:
                operands += self._parse_operands()
        return _combine("and", operands)

    def _parse_operands(self) -> list[Expression | None]:
        if self._accept("("):
            return [self.parse_query(closing=")")]
        if self._accept("-("):
            return [_negate(self.parse_query(closing=")"))]
        terms = []
        while self._peek() not in _NOT_TERMS:
            terms.append(_parse_term(self._tokens.popleft()))
        if not terms:
            raise _InvalidQuery
        return terms


def _parse_term(token: str) -> Expression | None:
    term = Term(token, is_prefix=token.rstrip('"').endswith("*")) if words(token) else None
    return _negate(term) if token.startswith("-") else term


def _negate(expression: Expression | None) -> Expression | None:
    return None if expression is None else Operation("not", (expression,))


def _is_negated(expression: Expression) -> bool:
    return isinstance(expression, Operation) and expression.operator == "not"


def _combine(operator: Literal["and", "or"], operands: list[Expression | None]) -> Expression | None:
    present = sorted((operand for operand in operands if operand is not None), key=_is_negated)
    if not present:
        return None
    if _is_negated(present[0]):
        raise _InvalidQuery
    return present[0] if len(present) == 1 else Operation(operator, tuple(present))
