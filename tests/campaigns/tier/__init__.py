"""Long checks of blob offloading with real processes and a real S3 server. See `__main__.py`."""
