"""The BTree classes that store a collection's members and indexes.

These classes are pickled in users' databases and must not be renamed or moved. Undo recognises their records by
this module's name, and recomputes the indexes instead of restoring them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from BTrees.Length import Length
from BTrees.LOBTree import LOBTree, LOBucket
from BTrees.OOBTree import OOBTree, OOBucket, OOSet, OOTreeSet
from raftstorage.client.collections.scan import locate_leaf
from raftstorage.client.collections.sort_keys import Key, has_none
from raftstorage.client.collections.text.tokenizer import Tokenizer, word_weights, words, words_v1
from raftstorage.client.objects.records.index_state import pack_text_leaf, unpack_text_leaf

#: Maximum children of an internal index node. Loading a node creates a ghost for every child, although a search
#: needs only one.
MAX_INTERNAL_NODE_CHILDREN = 60


class MemberLeaf(LOBucket):  # type: ignore[misc]
    pass


class Members(LOBTree):  # type: ignore[misc]
    """The members of a collection, keyed by their oids as integers."""

    _bucket_type = MemberLeaf
    max_leaf_size = 120


class EntryLeaf(OOSet):  # type: ignore[misc]
    pass


class Entries(OOTreeSet):  # type: ignore[misc]
    """A non-unique index: a set of (kind, value, member id), where kind and value come from `sort_key`.

    The id is part of the entry, so two writers that add members with the same value change different entries.
    """

    _bucket_type = EntryLeaf
    max_leaf_size = 120
    max_internal_size = MAX_INTERNAL_NODE_CHILDREN


class UniqueLeaf(OOBucket):  # type: ignore[misc]
    pass


class Uniques(OOBTree):  # type: ignore[misc]
    """A unique index: maps (kind, value) to a member id. Two writers that add the same value conflict."""

    _bucket_type = UniqueLeaf
    max_leaf_size = 120
    max_internal_size = MAX_INTERNAL_NODE_CHILDREN


class UniquesV2(Uniques):
    """A unique index that is composite or ignores case.

    A release without this class raises an error when it looks up a key, instead of missing the member.
    """


class WordLeaf(OOBucket):  # type: ignore[misc]
    def __getstate__(self) -> Any:
        return pack_text_leaf(super().__getstate__())

    def __setstate__(self, state: Any) -> None:
        super().__setstate__(unpack_text_leaf(state))

    def _p_resolveConflict(self, old: Any, theirs: Any, ours: Any) -> Any:  # noqa: N802
        return pack_text_leaf(OOBucket()._p_resolveConflict(*map(unpack_text_leaf, (old, theirs, ours))))


class Words(OOBTree):  # type: ignore[misc]
    """A text index: maps (word, member id) to the word's weight in that member, from 1 to 255.

    The class of the tree records the tokenizer version; this class is version 1. A release that does not have a
    tokenizer does not have its class either, so it raises an error instead of writing wrong words to the index.
    """

    _bucket_type = WordLeaf
    max_leaf_size = 240  # larger than other leaves, because word leaves are stored compactly
    tokenize: Tokenizer = staticmethod(words_v1)


class WordsV2(Words):
    """A text index with tokenizer version 2."""

    tokenize: Tokenizer = staticmethod(words)


#: The class of new and rebuilt text indexes.
CurrentWords = WordsV2


class Count(Length):  # type: ignore[misc]
    """One of the counters that add up to a collection's size."""


def as_keys(indexed_value: Any) -> Iterable[Key]:
    """Return a member's indexed value, which is either one key or several, as a sequence of keys."""
    return (indexed_value,) if indexed_value and type(indexed_value[0]) is int else indexed_value


def tree_keys(tree: Any, member_id: int, indexed_value: Any) -> set[Any]:
    """Return the keys that an index has for a member with this indexed value."""
    if isinstance(tree, Entries):
        return {(*key, member_id) for key in as_keys(indexed_value)}
    if isinstance(tree, Uniques):
        return {unique_key(key, member_id) for key in as_keys(indexed_value)}
    return {(word, member_id) for word in word_weights(indexed_value, tree.tokenize)}


def remove_key(tree: Any, key: Any, member_id: int) -> None:
    """Remove a key of `tree_keys` if it is present. In a unique index, it may belong to another member by now."""
    if isinstance(tree, Entries):
        tree.discard(key)
    elif not isinstance(tree, Uniques) or tree.get(key) == member_id:
        tree.pop(key, None)


def leaf_of(tree: Any, key: Any) -> Any:
    """Return the leaf of a BTree that contains `key`, or would contain it."""
    position = locate_leaf(tree, key)
    return tree if position is None else position.leaves[position.leaf_index]  # a small tree has its leaf inline


def unique_key(key: tuple[Any, ...], member_id: int) -> tuple[Any, ...]:
    """Return a member's key in a unique index. Several members may have None, so that key includes the id."""
    return (*key, member_id) if has_none(key) else key
