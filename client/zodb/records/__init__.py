"""Reads and writes the pickles in ZODB's records."""
