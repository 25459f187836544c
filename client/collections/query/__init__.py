"""Queries: conditions, planning, ordering, pages and aggregates."""
