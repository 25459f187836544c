"""Sweeps of a node's procedures. `cluster` interrupts the steps that `node` reports, and `client` sends calls."""
