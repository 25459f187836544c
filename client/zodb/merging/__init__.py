"""Merges the conflicting states of an object, including the buckets of BTrees."""
