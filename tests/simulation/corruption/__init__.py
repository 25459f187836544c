"""Corrupt databases and blob files.

`store` models the damage, `oracle` checks what a `node` does about it, and `scenario` adds it to the other faults.
"""
