"""Full-text search and ranking.

Example queries are `zope or django`, `python -snake`, `"object database"` and `persist*`. `search_syntax` parses
the query. The indexes of `zope.index` are not used, because concurrent writers to them conflict.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

from raftstorage.client.collections.declared import AnyIndex
from raftstorage.client.collections.query.planner import (
    IndexScan,
    ObjectFilter,
    Plan,
    PlanNode,
    QueryContext,
    plan_and,
    plan_not,
    plan_or,
)
from raftstorage.client.collections.scan import KEY_LOOKUP_COST, Range, estimate_count, scan_range
from raftstorage.client.collections.text.search_syntax import Expression, Term, parse_query
from raftstorage.client.collections.text.tokenizer import Tokenizer
from raftstorage.client.objects.records.field_defaults import with_missing_fields
from raftstorage.client.objects.records.index_state import TEXT_INDEX

#: Only about this many matches are ranked. Further matches follow in the order they are found, newest first.
MAX_RANKED_MEMBERS = 10_000
#: Ranking also stops collecting matches once this many objects have been loaded, for example to check phrases.
MAX_INSPECTED_MEMBERS = 1000
#: If a word occurs in more members than this, an estimate of its frequency is good enough for ranking.
MAX_EXACT_FREQUENCY = 1000


class Word(NamedTuple):
    """A tokenized search word. If `is_prefix` is set, it matches every word that starts with `text`."""

    text: str
    is_prefix: bool = False

    @property
    def range(self) -> Range:
        end = self.text[:-1] + chr(ord(self.text[-1]) + 1)
        return Range((self.text,), (end,) if self.is_prefix else (self.text, math.inf))

    def __str__(self) -> str:
        return self.text + "*" * self.is_prefix


class Search(NamedTuple):
    """A parsed search. `words` are the terms by which its results are ranked."""

    plan: Plan
    words: tuple[Term, ...]


def parse(text: str) -> Search:
    """Parse a search. Its terms are tokenized when it runs, with the tokenizer of the index that it uses."""
    if not isinstance(text, str):
        raise TypeError(f"search() requires a string, not {text!r}")
    expression = parse_query(text)
    return Search(plan_or(), ()) if expression is None else _search(expression)


def _search(expression: Expression) -> Search:
    if isinstance(expression, Term):
        return Search(partial(_plan_term, expression), (expression,))
    parts = [_search(operand) for operand in expression.operands]
    if expression.operator == "not":
        return Search(plan_not(parts[0].plan), ())
    join = plan_and if expression.operator == "and" else plan_or
    return Search(join(*(part.plan for part in parts)), tuple(chain.from_iterable(part.words for part in parts)))


def _tokenize_term(term: Term, scope: QueryContext) -> list[Word]:
    found = _tokenizer(scope)(term.text)
    return [Word(text, term.is_prefix and position == len(found)) for position, text in enumerate(found, 1)]


def _plan_term(term: Term, scope: QueryContext) -> PlanNode:
    """Find the members that contain the term's words in the same order."""
    phrase = _tokenize_term(term, scope)
    if not phrase:
        return plan_or()(scope)
    if len(phrase) == 1:
        return _plan_word(phrase[0], scope)
    candidates = plan_and(*(partial(_plan_word, word) for word in dict.fromkeys(phrase)))(scope)
    return ObjectFilter(
        scope, lambda: f'the phrase "{" ".join(map(str, phrase))}"', _matcher(phrase, scope), candidates
    )


def _plan_word(word: Word, scope: QueryContext) -> PlanNode:
    """Find the members that contain a word."""
    fallback = ObjectFilter(scope, lambda: f"the word {word}", _matcher([word], scope))
    if not _index(scope).is_ready:
        return fallback
    scope.searched.add(TEXT_INDEX)
    return IndexScan(scope.trees[TEXT_INDEX], [word.range], fallback, has_duplicates=word.is_prefix, reverse=True)


def _matcher(phrase: Sequence[Word], scope: QueryContext) -> Callable[[type, Any], bool]:
    """Return a predicate that tests a member's state for the phrase, without using the index."""
    index, tokenize = _index(scope), _tokenizer(scope)
    needle = f" {' '.join(word.text for word in phrase)}{'' if phrase[-1].is_prefix else ' '}"
    return lambda cls, state: any(
        needle in f" {' '.join(tokenize(text))} "
        for text in index.indexed_value(with_missing_fields(cls, index.attributes, state))
    )


def _tokenizer(scope: QueryContext) -> Tokenizer:
    _index(scope)  # raises if the collection has no text index
    tokenize: Tokenizer = scope.trees[TEXT_INDEX].tokenize
    return tokenize


def _index(scope: QueryContext) -> AnyIndex:
    found = scope.indexes.get(TEXT_INDEX)
    if found is None:
        raise ValueError(
            f'cannot search {scope.collection!r}: it has no text index. Declare one, as in text=["title"]'
        )
    return found


class Ranking:
    """Produces the matches of a plan node by descending relevance, starting after the member `after` if given."""

    def __init__(self, scope: QueryContext, node: PlanNode, terms: Sequence[Term], *, after: Any) -> None:
        self._scope = scope
        self._node = node
        self._words = dict.fromkeys(word for term in terms for word in _tokenize_term(term, scope))
        self._after = after

    def member_ids(self) -> Iterator[int]:
        first: list[int] = []
        rest = self._node.id_batches()
        for batch in rest:
            first += batch
            if len(first) >= MAX_RANKED_MEMBERS or (
                first and self._scope.inspected_count >= MAX_INSPECTED_MEMBERS
            ):
                break
        found = chain(self._rank(first), chain.from_iterable(rest))
        if self._after is None:
            return found
        last = int.from_bytes(self._after._p_oid)
        if not any(number == last for number in found):
            raise ValueError(f"cannot continue after {self._after!r}: it is not among the results of the search")
        return found

    def explain(self) -> str:
        return f"{self._node.explain()}; ranked by relevance"

    def _rank(self, member_ids: list[int]) -> list[int]:
        if not member_ids or not _index(self._scope).is_ready:
            return member_ids
        scores = dict.fromkeys(member_ids, 0.0)
        for word in self._words:
            weights, count = self._weights(word, member_ids)
            rarity = math.log(1 + max(self._scope.size - count + 0.5, 0.5) / (count + 0.5))
            for member_id, weight in weights:
                if member_id in scores:
                    scores[member_id] += weight * rarity
        return sorted(member_ids, key=lambda number: (-scores[number], -number))

    def _weights(self, word: Word, member_ids: list[int]) -> tuple[Iterable[tuple[int, int]], int]:
        """Return (member id, weight) pairs for a word, and the approximate number of members that contain it."""
        tree = self._scope.trees[TEXT_INDEX]
        key_range = word.range
        count = estimate_count(tree, key_range)
        if word.is_prefix:
            # the prefix is too common to help with ranking
            if count > max(MAX_EXACT_FREQUENCY, len(member_ids) * KEY_LOOKUP_COST):
                return (), count
        elif count > MAX_EXACT_FREQUENCY:
            key_range = Range((word.text, min(member_ids)), (word.text, max(member_ids) + 1))
            if estimate_count(tree, key_range) > len(member_ids) * KEY_LOOKUP_COST:
                return ((number, tree.get((word.text, number), 0)) for number in member_ids), count
        found = [(key[1], weight) for some in scan_range(tree, key_range, pairs=True) for key, weight in some]
        return found, count if count > MAX_EXACT_FREQUENCY else len(found)
