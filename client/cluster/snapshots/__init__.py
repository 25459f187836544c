"""Learns which transactions have committed, so that a new snapshot includes them."""
