"""The replicated facts that backups and secondary sites depend on."""
