"""Long checks of the blob tier with real processes and a real S3 server. See `__main__.py`."""
