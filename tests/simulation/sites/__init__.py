"""Two clusters, of which one follows the other and takes over, with the programs and storages that users run."""
