"""Addresses a value inside an object by its key, so that a URL selects the same item in every snapshot.

A *token* is the form of a key in a URL. It is a small integer itself, or else a digest of the key. In a BTree, the
pickled key follows the digest, so that the item is found without a scan.
"""

from __future__ import annotations

import pickle
from base64 import b32decode, b32encode
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any

from raftstorage.ops.browser.btrees import Item, Tree
from raftstorage.ops.browser.search import SCALARS
from raftstorage.ops.browser.values import Element, Path, fingerprint, to_python
from raftstorage.ops.inspection.pickle_reader import PickleReader

_DIGEST_CHARS = 17
#: A longer key does not fit into a URL, and is found by a scan.
_MAX_PICKLED_BYTES = 500
_MAX_TUPLE_ITEMS = 20


def create_token(element: Element, *, is_in_tree: bool = False) -> str:
    if element.accessor == "[" and type(element.key) is int and abs(element.key) < 1 << 63:
        return str(element.key)
    key = element.value if element.is_member else element.key
    digest = fingerprint((element.accessor, key))
    return f"k{digest[:8].hex()}{_encode_key(key) if is_in_tree else ''}"


def _encode_key(key: Any) -> str:
    """Return a pickled key as text, or an empty string if the key is too long or its order is unknown."""
    parts = [to_python(part) for part in (key if isinstance(key, tuple) else (key,))[: _MAX_TUPLE_ITEMS + 1]]
    if len(parts) > _MAX_TUPLE_ITEMS or not all(isinstance(part, SCALARS) for part in parts):
        return ""
    pickled = pickle.dumps(tuple(parts) if isinstance(key, tuple) else parts[0], 3)
    return b32encode(pickled).decode().rstrip("=") if len(pickled) <= _MAX_PICKLED_BYTES else ""


def _decode_key(token: str) -> Any:
    """Return the key in a token. Raises ValueError if the token has none."""
    if not token.startswith("k"):
        return int(token)
    text = token[_DIGEST_CHARS:]
    return PickleReader(b32decode(text + "=" * (-len(text) % 8)), lambda _: None).load()


def create_tokens(path: Path, *, is_in_tree: bool) -> tuple[str, ...]:
    """Return the token of each element. `is_in_tree` means that the first element is an item of a BTree."""
    return tuple(create_token(each, is_in_tree=is_in_tree and not level) for level, each in enumerate(path))


def find_element(elements: Iterable[Element], token: str) -> Element | None:
    """Return the element that `token` names."""
    wanted = token[:_DIGEST_CHARS] if token.startswith("k") else token
    if isinstance(elements, Sequence) and token.isdecimal() and int(token) < len(elements):
        guess: Element = elements[int(token)]  # in a list, this saves the scan
        if create_token(guess) == wanted:
            return guess
    return next((each for each in elements if create_token(each) == wanted), None)


def is_after_last_key(tree: Tree, token: str) -> bool:
    """Return whether the key in `token` sorts after all keys of the tree, or has an unknown order."""
    with suppress(ValueError):
        return next(tree.items(tree.find(_decode_key(token))), None) is None
    return True


def find_tree_element(tree: Tree, token: str) -> Element | None:
    """Return the item that `token` names. Raises ValueError if a scan is too long."""
    items: Iterable[Item] = tree.items()
    with suppress(ValueError):  # scan if the token has no key, or the tree has keys of an unknown order
        items = islice(tree.items(tree.find(_decode_key(token))), 1)
    return find_element(map(tree.as_element, items), token)
