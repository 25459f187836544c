"""Indexed collections of persistent objects, and queries over them. The database maintains the indexes."""

from raftstorage.client.collections.collection import Collection
from raftstorage.client.collections.declared import auto, each, nocase
from raftstorage.client.collections.errors import InvalidCursor, InvalidFile, NotUnique, StillReferred
from raftstorage.client.collections.files.csv_files import dump_csv, load_csv
from raftstorage.client.collections.files.jsonl import dump_jsonl, load_jsonl
from raftstorage.client.collections.query.aggregates import Groups
from raftstorage.client.collections.query.conditions import (
    above,
    at_least,
    at_most,
    below,
    between,
    not_,
    one_of,
    starts_with,
)
from raftstorage.client.collections.query.pages import Page
from raftstorage.client.collections.query.query import Query

__all__ = [
    "Collection",
    "Groups",
    "InvalidCursor",
    "InvalidFile",
    "NotUnique",
    "Page",
    "Query",
    "StillReferred",
    "above",
    "at_least",
    "at_most",
    "auto",
    "below",
    "between",
    "dump_csv",
    "dump_jsonl",
    "each",
    "load_csv",
    "load_jsonl",
    "nocase",
    "not_",
    "one_of",
    "starts_with",
]
