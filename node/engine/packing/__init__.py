"""Packs and garbage collection."""
