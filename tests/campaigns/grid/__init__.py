"""Runs each operation under each ordinary condition, with two revisions in alternation."""
