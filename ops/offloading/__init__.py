"""Blob offloading: moves old blobs from the nodes to a blob store, and checks, repairs and cleans that store."""
