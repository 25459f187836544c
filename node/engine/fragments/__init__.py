"""The fragments of a transaction that spans several log entries."""
