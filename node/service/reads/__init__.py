"""The Storage service's read requests."""
