"""The read path of a storage: loads, read-ahead and prefetching."""
