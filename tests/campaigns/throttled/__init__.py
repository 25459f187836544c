"""Bulk jobs beside a small writer and a reader, on volumes with limited throughput."""
