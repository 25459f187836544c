"""Validates and applies the commits of one database."""
