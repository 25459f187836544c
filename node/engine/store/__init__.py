"""The ordered key-value store under the engine, and its implementation with RocksDB and linked files."""
