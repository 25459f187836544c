"""Blob uploads, their chunks and files, and the record of offloaded blobs."""
