"""Reads revisions, histories and transactions."""
