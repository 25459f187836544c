"""Indexed collections of persistent objects, and queries over them. The database maintains the indexes."""

from .collection import Collection
from .declared import auto, each, nocase
from .errors import InvalidCursor, InvalidFile, NotUnique, StillReferred
from .files.csv_files import dump_csv, load_csv
from .files.jsonl import dump_jsonl, load_jsonl
from .query.aggregates import Groups
from .query.conditions import above, at_least, at_most, below, between, not_, one_of, starts_with
from .query.pages import Page
from .query.query import Query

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
