"""Transfers between two databases, while clients and leaders are killed."""
