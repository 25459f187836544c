"""How commands open clusters, storages and backups, and compare their positions."""
