"""The campaign on real MinIO, Ceph and Garage servers. See `__main__.py`."""
