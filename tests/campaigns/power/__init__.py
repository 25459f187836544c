"""Power cuts on real file systems: `python -m tests.campaigns.power`."""
