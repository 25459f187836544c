"""Sweeps of a node's procedures.

`cluster` interrupts the steps that `node` reports, `client` sends calls, and `model` checks what the nodes store.
"""
