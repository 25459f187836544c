"""Writing a collection's indexes: maintenance, constraints, checks and repairs."""
